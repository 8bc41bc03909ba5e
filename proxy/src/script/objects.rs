//! The request and the response as a script sees them.
//!
//! `request.query` is nil if the target has no `?`. `request:find("json(/id)")` works once the
//! script has called `body()`, which decompresses the body.

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Request, StatusCode};
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_core::model::name::JobName;
use mlua::{BString, Error, Function, Lua, LuaString, Result, Table, Value};

use crate::config::headers::{FieldName, HeaderKey};
use crate::identity::client::Host;

/// A request that a script may read and change.
#[derive(Debug)]
pub(crate) struct ScriptRequest {
    pub(crate) head: Parts,
    pub(crate) host: Host,
    pub(crate) client: IpAddr,
    /// The name of the route.
    pub(crate) route: Arc<str>,
    /// The job that gets the request. `None` for a pool.
    pub(crate) job: Option<Rc<JobName>>,
    /// The job that the script has chosen.
    pub(crate) chosen: Option<String>,
    /// The text that the script has chosen for the cache's key, in place of the target.
    pub(crate) cache_key: Option<Vec<u8>>,
    /// The body, if the script has asked for it.
    pub(crate) body: Option<Vec<u8>>,
}

/// The head of a response that a script may read and change.
#[derive(Debug, Default)]
pub(crate) struct ScriptResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
}

/// Returns a head without content, in the place of one that is lent to a script.
pub(crate) fn empty_head() -> Parts {
    Request::new(()).into_parts().0
}

/// The messages behind the Lua objects of one call. Both are empty between calls.
#[derive(Debug, Default)]
pub(crate) struct LentMessages {
    pub(crate) request: RefCell<Option<ScriptRequest>>,
    pub(crate) response: RefCell<Option<ScriptResponse>>,
}

/// The objects that a function gets as arguments. Later calls use them again.
#[derive(Debug)]
pub(super) struct Objects {
    pub(super) lent: Rc<LentMessages>,
    request: Table,
    response: Table,
}

impl Objects {
    pub(super) fn new(lua: &Lua) -> Result<Self> {
        let lent = Rc::new(LentMessages::default());
        // Tables with functions take half the time of mlua's objects.
        let makers = lua.load(include_str!("objects.lua")).set_name("=objects.lua");
        let (object, map): (Function, Function) = makers.eval()?;
        let request = object.call(request_fields(lua, &lent, &map)?)?;
        let response = object.call(response_fields(lua, &lent, &map)?)?;
        Ok(Self { lent, request, response })
    }

    pub(super) fn arguments(&self) -> (&Table, Option<&Table>) {
        let has_response = self.lent.response.borrow().is_some();
        (&self.request, has_response.then_some(&self.response))
    }
}

impl LentMessages {
    fn request<T>(&self, read: impl FnOnce(&mut ScriptRequest) -> Result<T>) -> Result<T> {
        read(self.request.borrow_mut().as_mut().ok_or_else(ended)?)
    }

    fn response<T>(&self, read: impl FnOnce(&mut ScriptResponse) -> Result<T>) -> Result<T> {
        read(self.response.borrow_mut().as_mut().ok_or_else(ended)?)
    }
}

fn ended() -> Error {
    Error::runtime("this request has ended: use it only in the function that got it")
}

/// Makes a text for the script.
fn text(lua: &Lua, text: impl AsRef<[u8]>) -> Result<LuaString> {
    // With a limit, Lua prepares for running out of memory, and that takes longer than the text.
    // The limits on heads and bodies bound these texts.
    let limit = lua.set_memory_limit(0)?;
    let text = lua.create_string(text);
    lua.set_memory_limit(limit)?;
    text
}

/// The functions that read and change the fields of an object, and its methods.
type Fields = (Table, Table, Table);

fn request_fields(lua: &Lua, lent: &Rc<LentMessages>, map: &Function) -> Result<Fields> {
    type Read = fn(&Lua, &ScriptRequest) -> Result<Option<LuaString>>;
    let fields: [(&str, Read); 8] = [
        ("method", |lua, request| text(lua, request.head.method.as_str()).map(Some)),
        ("path", |lua, request| text(lua, request.head.uri.path()).map(Some)),
        ("query", |lua, request| {
            request.head.uri.query().map(|query| text(lua, query)).transpose()
        }),
        ("host", |lua, request| request.host.as_str().map(|host| text(lua, host)).transpose()),
        ("client", |lua, request| text(lua, request.client.to_canonical().to_string()).map(Some)),
        ("route", |lua, request| text(lua, &*request.route).map(Some)),
        ("cache_key", |lua, request| {
            request.cache_key.as_ref().map(|key| text(lua, key)).transpose()
        }),
        ("job", |lua, request| {
            let job = request.job.as_ref().map(|job| job.as_str());
            request.chosen.as_deref().or(job).map(|job| text(lua, job)).transpose()
        }),
    ];
    let getters = lua.create_table()?;
    let setters = lua.create_table()?;
    let methods = lua.create_table()?;
    for (name, read) in fields {
        let lent = Rc::clone(lent);
        let get = move |lua: &Lua, ()| lent.request(|request| read(lua, request));
        getters.set(name, lua.create_function(get)?)?;
    }
    let headers = headers(lua, lent, Side::Request, map)?;
    getters.set("headers", lua.create_function(move |_, ()| Ok(headers.clone()))?)?;
    let messages = Rc::clone(lent);
    let set_job = move |_: &Lua, job: String| {
        messages.request(|request| {
            request.chosen = Some(job);
            Ok(())
        })
    };
    setters.set("job", lua.create_function(set_job)?)?;
    let messages = Rc::clone(lent);
    let set_cache_key = move |_: &Lua, key: Option<LuaString>| {
        messages.request(|request| {
            request.cache_key = key.map(|key| key.as_bytes().to_vec());
            Ok(())
        })
    };
    setters.set("cache_key", lua.create_function(set_cache_key)?)?;
    let expressions = KeyExpressions { lent: Rc::clone(lent), parsed: RefCell::default() };
    let find = move |lua: &Lua, (_, expression): (Value, LuaString)| {
        Ok(match expressions.find(&expression)? {
            Ok(found) => (Some(text(lua, found)?), None),
            Err(miss) => (None, Some(miss)),
        })
    };
    methods.set("find", lua.create_function(find)?)?;
    Ok((getters, setters, methods))
}

fn response_fields(lua: &Lua, lent: &Rc<LentMessages>, map: &Function) -> Result<Fields> {
    let getters = lua.create_table()?;
    let setters = lua.create_table()?;
    let headers = headers(lua, lent, Side::Response, map)?;
    getters.set("headers", lua.create_function(move |_, ()| Ok(headers.clone()))?)?;
    let messages = Rc::clone(lent);
    let status = move |_: &Lua, ()| messages.response(|response| Ok(response.status.as_u16()));
    getters.set("status", lua.create_function(status)?)?;
    let messages = Rc::clone(lent);
    let set_status = move |_: &Lua, status: u16| {
        let status = final_status(status).map_err(Error::runtime)?;
        messages.response(|response| {
            // The body is on its way already.
            if has_body(status) != has_body(response.status) {
                return Err(Error::runtime(format!(
                    "a response with status {status} has another form of body: use answer({})",
                    status.as_u16()
                )));
            }
            response.status = status;
            Ok(())
        })
    };
    setters.set("status", lua.create_function(set_status)?)?;
    Ok((getters, setters, lua.create_table()?))
}

/// Makes the object for the headers of one side.
fn headers(lua: &Lua, lent: &Rc<LentMessages>, side: Side, map: &Function) -> Result<Table> {
    let [get, set, lines] = [(); 3].map(|()| Headers { lent: Rc::clone(lent), side });
    let get = lua.create_function(move |lua, name: LuaString| get.value(lua, &name))?;
    let set = lua.create_function(move |lua, (name, value): (LuaString, Value)| {
        set.set(lua, &name, value)
    })?;
    let lines = lua.create_function(move |lua, ()| lines.lines(lua))?;
    map.call((get, set, lines))
}

/// Finds parts of the request by key expressions, such as `cookie:shop`.
struct KeyExpressions {
    lent: Rc<LentMessages>,
    parsed: RefCell<HashMap<Box<[u8]>, KeyFrom>>,
}

/// The most parsed expressions to remember. A script has few, unless it builds them from the
/// request.
const EXPRESSIONS_MAX: usize = 64;

impl KeyExpressions {
    fn find(&self, expression: &LuaString) -> Result<std::result::Result<Vec<u8>, String>> {
        let mut expressions = self.parsed.borrow_mut();
        let text = expression.as_bytes();
        if !expressions.contains_key(&*text) {
            let parsed: KeyFrom = expression.to_str()?.parse().map_err(Error::runtime)?;
            if !parsed.is_whole() {
                return Err(Error::runtime("find a group and a key one after the other"));
            }
            if expressions.len() == EXPRESSIONS_MAX {
                expressions.clear();
            }
            expressions.insert(text.as_ref().into(), parsed);
        }
        let from = &expressions[&*text];
        self.lent.request(|request| {
            if from.reads_body() && request.body.is_none() {
                return Err(Error::runtime(format!("{from} is in the body: call body() first")));
            }
            let input = KeyInput {
                head: &request.head,
                host: request.host.as_str(),
                client: Some(request.client),
                body: request.body.as_deref(),
            };
            Ok(from.bytes_in(&input).map_err(|miss| miss.to_string()))
        })
    }
}

fn has_body(status: StatusCode) -> bool {
    !matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
}

/// Checks the status of a response, which is no interim one.
pub(super) fn final_status(status: u16) -> std::result::Result<StatusCode, String> {
    let valid =
        StatusCode::from_u16(status).ok().filter(|code| (200..600).contains(&code.as_u16()));
    valid.ok_or_else(|| format!("{status} is no status of a response: use 200 to 599"))
}

/// The headers of the request or of the response, by name.
struct Headers {
    lent: Rc<LentMessages>,
    side: Side,
}

#[derive(Clone, Copy)]
enum Side {
    Request,
    Response,
}

impl Headers {
    fn with<T>(&self, read: impl FnOnce(&mut HeaderMap) -> Result<T>) -> Result<T> {
        match self.side {
            Side::Request => self.lent.request(|request| read(&mut request.head.headers)),
            Side::Response => self.lent.response(|response| read(&mut response.headers)),
        }
    }

    /// Returns the value of a header. If it has several lines, they are joined as RFC 9110 says,
    /// and cookies as RFC 6265 does.
    fn value(&self, lua: &Lua, name: &LuaString) -> Result<Option<LuaString>> {
        let name = name.as_bytes();
        let Ok(name) = str::from_utf8(&name) else { return Ok(None) };
        self.with(|headers| {
            let mut lines = headers.get_all(name).iter();
            let Some(first) = lines.next() else { return Ok(None) };
            let Some(second) = lines.next() else {
                return text(lua, first).map(Some);
            };
            let lines = [first, second].into_iter().chain(lines).map(HeaderValue::as_bytes);
            let is_cookie = name.eq_ignore_ascii_case(header::COOKIE.as_str());
            let separator: &[u8] = if is_cookie { b"; " } else { b", " };
            text(lua, lines.collect::<Vec<_>>().join(separator)).map(Some)
        })
    }

    /// Returns a function that gives the next line each time. It goes over a copy, so that the
    /// script may change headers meanwhile.
    fn lines(&self, lua: &Lua) -> Result<Function> {
        let lines = self.with(|headers| {
            let line = |(name, value): (&HeaderName, &HeaderValue)| {
                (BString::from(name.as_str()), BString::from(value.as_bytes()))
            };
            Ok(headers.iter().map(line).collect::<Vec<_>>())
        })?;
        let lines = RefCell::new(lines.into_iter());
        lua.create_function(move |_, _: (Value, Value)| {
            let next = lines.borrow_mut().next();
            Ok(next.map_or((None, None), |(name, value)| (Some(name), Some(value))))
        })
    }

    fn set(&self, lua: &Lua, name: &LuaString, value: Value) -> Result<()> {
        let FieldName(HeaderKey(name)) = name.to_str()?.parse().map_err(Error::runtime)?;
        let lines = match value {
            Value::Nil => Vec::new(),
            Value::Table(lines) => lines
                .sequence_values::<Value>()
                .map(|line| header_value(lua, &name, line?))
                .collect::<Result<_>>()?,
            line => vec![header_value(lua, &name, line)?],
        };
        self.with(|headers| {
            if name == header::SET_COOKIE && lines.iter().any(|line| joins_cookies(headers, line)) {
                return Err(Error::runtime(JOINED_COOKIES));
            }
            headers.remove(&name);
            for line in lines {
                headers.append(&name, line);
            }
            Ok(())
        })
    }
}

/// Returns true if a line has several cookies of a response, as the script has read them. A browser
/// would only see the first (RFC 9110, 5.3).
fn joins_cookies(response: &HeaderMap, line: &HeaderValue) -> bool {
    let others = response.get_all(header::SET_COOKIE).iter().skip(1);
    others.filter_map(|other| other.as_bytes().split(|byte| *byte == b'=').next()).any(|name| {
        let start = [b", ", name, b"="].concat();
        line.as_bytes().windows(start.len()).any(|part| part == start)
    })
}

const JOINED_COOKIES: &str = "set-cookie has several lines, and one line cannot hold them: change each line of pairs(response.headers), and assign the list";

/// Makes the value of a header from one of the script.
pub(super) fn header_value(lua: &Lua, name: &HeaderName, value: Value) -> Result<HeaderValue> {
    let what = value.type_name();
    let text = lua.coerce_string(value)?.ok_or_else(|| {
        Error::runtime(format!(
            "the value for {name} is a {what}: use a string, or nil to remove it"
        ))
    })?;
    HeaderValue::from_bytes(&text.as_bytes()).map_err(|_| {
        Error::runtime(format!("the value for {name} has a line break or a control character"))
    })
}
