//! Scripts of routes, on real requests: what they change, what they ask for, and what happens if
//! they fail.

use std::time::Duration;

use super::harness::{Backend, Fixture, Owners, Setup, show, talk, text, until};
use super::keys::{halves, owner};
use crate::config::script::ScriptConfig;

/// Gives the only route a script.
fn script(config: &mut Setup, text: &str) {
    config.routes[0].script = Some(ScriptConfig { name: "shop.lua".into(), text: text.into() });
}

/// Starts a proxy with a script, in front of a task that returns the requests.
async fn scripted(text: &str) -> (Fixture, Backend) {
    let task = Backend::echo("task").await;
    let owners = Owners::all(task.address).await;
    (Fixture::with(owners, |config| script(config, text)), task)
}

fn get(path: &str, headers: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: a.org\r\nconnection: close\r\n{headers}\r\n")
}

#[tokio::test]
async fn a_script_changes_headers_and_finds_the_key() {
    let (owners, _tasks) = halves().await;
    let fixture = Fixture::with(owners, |config| {
        script(
            config,
            "function admit(request)
                request.headers['x-plan'] = request.method .. ' ' .. request.host
                request.headers['x-secret'] = nil
            end
            function key(request) return request.headers['x-user'] end",
        );
    });
    for user in ["ann", "bob", "eve", "joe", "kim"] {
        let headers = format!("x-user: {user}\r\nx-secret: 7\r\nx-plan: forged\r\n");
        let response = fixture.talk(&get("/", &headers)).await;
        assert!(response.contains(&format!("\r\n\r\n{} ", owner(user.as_bytes()))), "{response}");
        assert!(
            response.contains("x-plan: GET a.org") && !response.contains("forged"),
            "{response}"
        );
        assert!(!response.contains("x-secret"), "{response}");
    }
    let response = fixture.talk(&get("/", "")).await;
    assert!(
        response.starts_with("HTTP/1.1 400 ") && response.contains("found no key"),
        "{response}"
    );
    assert_eq!(fixture.stats().script_faults, 0);
}

#[tokio::test]
async fn a_script_answers_and_redirects() {
    let (fixture, _task) = scripted(
        "function admit(request)
            if request.path == '/no' then answer(403, 'not you\\n', {['x-why'] = 'list'}) end
            if request.path == '/old' then redirect('https://b.org/n\\u{e9}w\\r\\nx: y', 308) end
            if request.path == '/empty' then answer(204) end
        end",
    )
    .await;
    let response = fixture.talk(&get("/no", "")).await;
    assert!(
        response.starts_with("HTTP/1.1 403 ") && response.ends_with("\r\n\r\nnot you\n"),
        "{response}"
    );
    assert!(
        response.contains("x-why: list\r\n") && response.contains("proxy-status: mandoline\r\n")
    );
    let response = fixture.talk(&get("/old", "")).await;
    assert!(response.starts_with("HTTP/1.1 308 "), "{response}");
    assert!(response.contains("location: https://b.org/n%C3%A9w%0D%0Ax:%20y\r\n"), "{response}");
    let response = fixture.talk(&get("/empty", "")).await;
    assert!(response.starts_with("HTTP/1.1 204 ") && response.ends_with("\r\n\r\n"), "{response}");
    let response = fixture.talk(&get("/k/other", "")).await;
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}

#[tokio::test]
async fn a_script_changes_the_response() {
    let task = Backend::serve(|request| async move {
        let seen = show(request).await;
        let mut response = text(seen);
        response.headers_mut().insert("server", "task/1".parse().unwrap());
        response.headers_mut().append("set-cookie", "a=1".parse().unwrap());
        response.headers_mut().append("set-cookie", "b=2".parse().unwrap());
        response
    })
    .await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        script(
            config,
            "function respond(request, response)
                response.headers.server = nil
                response.headers['x-was'] = response.status .. ' ' .. request.path
                local cookies = {}
                for name, value in pairs(response.headers) do
                    if name == 'set-cookie' then cookies[#cookies + 1] = value .. '; Secure' end
                end
                response.headers['set-cookie'] = cookies
                response.status = 203
                if request.path == '/k/replaced' then answer(500, 'another') end
                if request.path == '/k/bodiless' then response.status = 204 end
            end",
        );
    });
    let response = fixture.talk(&get("/k/a", "")).await;
    assert!(response.starts_with("HTTP/1.1 203 "), "{response}");
    assert!(
        response.contains("x-was: 200 /k/a\r\n") && !response.contains("server: "),
        "{response}"
    );
    assert!(response.contains("set-cookie: a=1; Secure\r\n"), "{response}");
    assert!(response.contains("set-cookie: b=2; Secure\r\n"), "{response}");
    let response = fixture.talk(&get("/k/replaced", "")).await;
    assert!(
        response.starts_with("HTTP/1.1 500 ") && response.ends_with("\r\n\r\nanother"),
        "{response}"
    );
    let response = fixture.talk(&get("/k/bodiless", "")).await;
    assert!(response.starts_with("HTTP/1.1 500 ") && response.contains("script"), "{response}");
}

/// Returns the answer to a request for a path whose script changes the cookies of the response.
async fn cookies_after(script_text: &str, cookies: &'static [&'static str]) -> String {
    let task = Backend::serve(move |_| async move {
        let mut response = text("ok");
        for cookie in cookies {
            response.headers_mut().append("set-cookie", cookie.parse().unwrap());
        }
        response
    })
    .await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        script(config, &format!("function respond(request, response) {script_text} end"));
    });
    fixture.talk(&get("/k/a", "")).await
}

#[tokio::test]
async fn a_script_cannot_lose_a_cookie_by_joining_them() {
    let secure = "response.headers['set-cookie'] = response.headers['Set-Cookie'] .. '; Secure'";
    let one = cookies_after(secure, &["a=1; Expires=Wed, 21 Oct 2099 07:28:00 GMT"]).await;
    assert!(one.contains("set-cookie: a=1; Expires=Wed, 21 Oct 2099 07:28:00 GMT; Secure\r\n"));
    let two = cookies_after(secure, &["a=1; Path=/", "b=2; Path=/"]).await;
    assert!(two.starts_with("HTTP/1.1 500 "), "{two}");
    // A script may read the cookies, or replace them with a new one.
    let replaced =
        "if response.headers['set-cookie'] then response.headers['set-cookie'] = 'c=3' end";
    let new = cookies_after(replaced, &["a=1", "b=2"]).await;
    assert!(new.contains("set-cookie: c=3\r\n") && !new.contains("a=1"), "{new}");
}

#[tokio::test]
async fn a_script_reads_several_cookie_lines_as_one() {
    let (fixture, _task) = scripted(
        "function admit(request)
            request.headers['x-all'] = request.headers['Cookie']
            request.headers.cookie = request.headers.cookie
        end",
    )
    .await;
    let response = fixture.talk(&get("/k/a", "cookie: a=1\r\ncookie: b=2\r\n")).await;
    assert!(response.contains("\nx-all: a=1; b=2\n"), "{response}");
    assert!(response.contains("\ncookie: a=1; b=2\n"), "{response}");
}

#[tokio::test]
async fn a_script_knows_the_time() {
    let (fixture, _task) =
        scripted("function admit(request) request.headers['x-now'] = now() end").await;
    let response = fixture.talk(&get("/k/a", "")).await;
    let now = response.split("\nx-now: ").nth(1).unwrap().lines().next().unwrap();
    let since = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    assert!(now.parse::<u64>().unwrap().abs_diff(since) < 60, "{now}");
}

#[tokio::test]
async fn a_fault_ends_only_its_own_request() {
    let (fixture, _task) = scripted(
        "function admit(request)
            local what = request.path:sub(4)
            if what == 'loop' then while true do end end
            if what == 'hoard' then local t = {} for n = 1, 1e9 do t[n] = ('x'):rep(99) end end
            if what == 'throw' then error('no ' .. request.path) end
            if what == 'nil' then return what.x.y end
            if what == 'header' then request.headers['content-length'] = '7' end
            if what == 'split' then request.headers['x-a'] = 'a\\r\\nx-b: c' end
            if what == 'lookup' then lookup('shops', 'a') end
            if what == 'job' then request.job = 'nobody' end
            if what == 'status' then answer(100) end
            if what == 'arguments' then answer('x') end
            if what == 'yield' then coroutine.yield() end
        end
        function key(request)
            if request.path == '/k/table' then return {} end
            if request.path == '/k/long' then return ('x'):rep(99):rep(99) end
            return request.path
        end",
    )
    .await;
    let faults = [
        "loop",
        "hoard",
        "throw",
        "nil",
        "header",
        "split",
        "lookup",
        "job",
        "status",
        "arguments",
        "yield",
        "table",
        "long",
    ];
    for (count, what) in (1..).zip(faults) {
        let response = fixture.talk(&get(&format!("/k/{what}"), "")).await;
        assert!(response.starts_with("HTTP/1.1 500 "), "{what}: {response}");
        // The client learns nothing about the script.
        assert!(
            response.contains("the proxy's log says in which line") && !response.contains("lua")
        );
        assert_eq!(fixture.stats().script_faults, count, "{what}");
        let response = fixture.talk(&get("/k/fine", "")).await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{what}: {response}");
    }
}

#[tokio::test]
async fn workers_count_together() {
    let task = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        config.workers = 4.try_into().unwrap();
        config.admin = Some("127.0.0.1:0".parse().unwrap());
        script(
            config,
            "function admit(request)
                request.headers['x-count'] = count('all', 600)
                tag(request.path == '/k/tagged' and 'one\\27[1m' or 'others')
            end",
        );
    });
    let admin = fixture.proxy.admin_addr().unwrap();
    for n in 1..=20 {
        // An explanation says what the next request would get, and changes no counter.
        let explained = get("/explain?url=http://a.org/k/a", "").replace("a.org\r", "localhost\r");
        let explained = talk(admin, explained.as_bytes()).await;
        assert!(explained.contains(&format!("x-count: {n}\"")), "{n}: {explained}");
        let response = fixture.talk(&get("/k/a", "")).await;
        assert!(response.contains(&format!("x-count: {n}\n")), "{n}: {response}");
    }
    fixture.talk(&get("/k/tagged", "")).await;
    let page = talk(admin, get("/metrics", "").as_bytes()).await;
    assert!(page.contains("mandoline_proxy_tagged_requests_total{tag=\"others\"} 20"), "{page}");
    // A tag may come from a client, and cannot control the terminal that shows this page.
    let escaped = "mandoline_proxy_tagged_requests_total{tag=\"one\\\\u{1b}[1m\"} 1";
    assert!(page.contains(escaped), "{page}");
}

#[tokio::test]
async fn a_script_holds_a_request() {
    let (fixture, _task) = scripted(
        "function admit(request)
            local before = request.headers['x-a']
            pause(request.path == '/k/long' and 60 or 0.05)
            request.headers['x-b'] = before .. request.headers['x-a']
        end",
    )
    .await;
    let response = fixture.talk(&get("/k/a", "x-a: 1\r\n")).await;
    assert!(response.starts_with("HTTP/1.1 200 ") && response.contains("x-b: 11\n"), "{response}");
    assert_eq!((fixture.stats().holds_released, fixture.stats().held), (1, 0));
    // A client that leaves ends its pause.
    let mut client = fixture.connect().await;
    client.send(get("/k/long", "x-a: 1\r\n")).await;
    until("a held request", || fixture.stats().held == 1).await;
    drop(client);
    until("the end of the pause", || fixture.stats().held == 0).await;
}

#[tokio::test]
async fn a_full_queue_rejects_further_pauses() {
    let task = Backend::echo("task").await;
    let fixture = Fixture::with(Owners::all(task.address).await, |config| {
        config.limits.held_requests = 1;
        script(config, "function admit() pause(60) end");
    });
    let mut client = fixture.connect().await;
    client.send(get("/k/a", "")).await;
    until("a held request", || fixture.stats().held == 1).await;
    let response = fixture.talk(&get("/k/a", "")).await;
    assert!(
        response.starts_with("HTTP/1.1 503 ") && response.contains("retry-after: 1"),
        "{response}"
    );
}

#[tokio::test]
async fn a_script_reads_the_body_and_the_task_gets_it_whole() {
    let (fixture, _task) = scripted(
        "function key(request)
            local size = #body()
            request.headers['x-size'] = size
            return request:find('json(/id)')
        end",
    )
    .await;
    let post = |body: &str| {
        let length = body.len();
        format!(
            "POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        )
    };
    let response = fixture.talk(&post("{\"id\": 7}")).await;
    assert!(
        response.starts_with("HTTP/1.1 200 ") && response.ends_with("[{\"id\": 7}]"),
        "{response}"
    );
    assert!(response.contains("x-size: 9\n"), "{response}");
    let response = fixture.talk(&post("{}")).await;
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
}

#[tokio::test]
async fn requests_do_not_wait_for_a_loop() {
    let (fixture, _task) = scripted(
        "function admit(request) if request.path == '/k/loop' then while true do end end end",
    )
    .await;
    let loops = async {
        for _ in 0..20 {
            assert!(fixture.talk(&get("/k/loop", "")).await.starts_with("HTTP/1.1 500 "));
        }
    };
    let others = async {
        for _ in 0..20 {
            assert!(fixture.talk(&get("/k/a", "")).await.starts_with("HTTP/1.1 200 "));
        }
    };
    let both = async { tokio::join!(loops, others) };
    // Without a limit the first loop would never end.
    tokio::time::timeout(Duration::from_secs(30), both).await.unwrap();
}
