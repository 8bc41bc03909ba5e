//! The gate's options.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::Args;
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline_config_values::units::HumanDuration;
use mandoline_core::task::Address;
use mandoline_core::user_error::UserError;
use mandoline_upstream::session_cookie::SessionCookie;

use crate::gate::hook::HookTarget;
use crate::gate::tls::TlsMode;

/// With less time, each move for balance would be called off. The library allows no more.
const FINISH_WITHIN_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(24 * 3_600);
/// A gate needs about 70 MiB for this many keys, and a drain moves them within a minute or two.
const DEFAULT_MAX_KEYS: usize = 100_000;
/// Long enough for most downloads and streamed answers.
const DEFAULT_FINISH_WITHIN: Duration = Duration::from_secs(5 * 60);
const DEFAULT_IDLE_AFTER: Duration = Duration::from_secs(5 * 60);
/// Tomcat keeps an idle session for 30 minutes, and PHP for 24.
const SESSION_IDLE_AFTER: Duration = Duration::from_secs(30 * 60);
/// A session is live for that time after its last request, so this lets a visit go on for as long.
const SESSION_FINISH_WITHIN: Duration = Duration::from_secs(60 * 60);

/// The gate.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "The gate")]
pub(crate) struct GateArgs {
    /// Take the server's requests at this address, and pass on only those for keys that it owns
    ///
    /// The gate takes HTTP/1.1, WebSocket, HTTP/2 and gRPC. For 0.0.0.0, add --advertise. It
    /// speaks HTTP/2 to the server if --for begins with `grpc://`, and adds the caller's address to
    /// `x-forwarded-for`. The agent ends with an error if another process has the server's port. A
    /// server that listens on all addresses raises an alarm, because callers could go around the
    /// gate. With `--gate-tls mutual` that is an error, too.
    ///
    /// A request gets 400 if it has no key, or a path that a server may read as another: with a `.`
    /// or `..` segment, a backslash, or two slashes at its start.
    ///
    /// In an affinity job the next owner does not wait. Answers finish after the move, and then the
    /// hook has ten attempts to store their key. There `mandoline-since` may also change without a
    /// move.
    #[arg(
        long,
        env = "MANDOLINE_GATE",
        value_name = "IP:PORT",
        requires_all = ["has_key", "has_command"],
        conflicts_with_all = ["tasks", "dns", "file", "endpoint_slices"]
    )]
    pub(crate) gate: Option<SocketAddr>,
    /// Speak TLS at the gate, with --tls-cert and --tls-key [default: no TLS]
    #[arg(long, env = "MANDOLINE_GATE_TLS", value_enum, value_name = "MODE")]
    pub(crate) gate_tls: Option<TlsMode>,
    /// The host name in the certificates of all gates of the job. With --carry, a gate expects it
    /// of the others [default: the address of each]
    #[arg(long, env = "MANDOLINE_GATE_TLS_NAME", requires = "gate_tls", value_name = "NAME")]
    pub(crate) gate_tls_name: Option<String>,
    /// The place of the key in a request, the same as for the callers: path:0, header:x-room,
    /// query:room
    ///
    /// It cannot be in the body, or be the client's address.
    #[arg(long, env = "MANDOLINE_GATE_KEY", value_name = "KEY")]
    pub(crate) key: Option<KeyFrom>,
    /// Take the cookie of the proxy's `session_cookie` as the key, for browser sessions
    ///
    /// Without --hook, a session stays at its server while it is live: from the return of its
    /// cookie until --idle-after has passed without a request or socket. A drain or a reload waits
    /// for it until --finish-within is over, and a stop until --grace is. The job must be
    /// exclusive.
    #[arg(
        long,
        env = "MANDOLINE_GATE_SESSION_COOKIE",
        value_name = "NAME",
        conflicts_with = "key"
    )]
    pub(crate) session_cookie: Option<SessionCookie>,
    /// The server's path for a POST with the keys that it has to store and forget
    ///
    /// A gRPC server can take it at an address of its own, such as http://127.0.0.1:9100/unload.
    /// Otherwise callers get 404 for every path that begins with this one. While the hook has a
    /// key, the key's requests wait, for 10 s at most. A call may take a minute. If it fails, or
    /// answers 409 with {"busy": ["KEY"]}, those keys stay and are served, and the gate asks again
    /// later.
    ///
    /// The gate's calls have the header `mandoline-hook: 1`, which it removes from the requests of
    /// callers. Let the hook answer 403 without it.
    ///
    /// If a key is lost while the server works on a request for it, the hook gets the key when the
    /// server has answered, or after a minute. Only then does the gate admit the key again.
    #[arg(long, env = "MANDOLINE_GATE_HOOK", value_name = "/PATH")]
    pub(crate) hook: Option<HookTarget>,
    /// Move the server's memory along with its keys; a crash still loses it
    ///
    /// The server answers GET HOOK?key=KEY with the key's bytes, or with 204 if it has none. PUT
    /// HOOK?key=KEY replaces the key's state. A key moves only after the next server has taken its
    /// bytes, of which it may have 16 MiB. The job must be exclusive, and all its gates need this
    /// option. Without a store the server loses an idle key, so --idle-after has no default here.
    #[arg(long, env = "MANDOLINE_GATE_CARRY")]
    pub(crate) carry: bool,
    /// With --carry, take a key's memory before its WebSockets and event streams close
    ///
    /// The gate pauses them, and closes them only when it has a copy of the key. So a server that
    /// drops empty rooms loses none. What the server does when they close has no effect on the key.
    /// Without this option, the connections close first, and the gate carries what is left.
    #[arg(long, env = "MANDOLINE_GATE_PAUSE_SOCKETS")]
    pub(crate) pause_sockets: bool,
    /// Save each key's state in a database before the server's output leaves, so that a crash loses
    /// no acknowledged write
    ///
    /// The variable MANDOLINE_STORE has the database's URL, and the server does not inherit it. Run
    /// `mandoline store bind JOB` once before. This includes --carry and --pause-sockets. A PUT
    /// comes before each key's first request, with a header `mandoline-mark`. Each GET has to
    /// return that mark, and has to be answered during other requests.
    #[arg(long, env = "MANDOLINE_GATE_STORE")]
    pub(crate) store: bool,
    /// The gRPC methods whose clients call again by themselves, such as chat.Chat/Watch
    ///
    /// A move ends their calls at once, with UNAVAILABLE. It waits for all other calls.
    #[arg(
        long,
        env = "MANDOLINE_GATE_SUBSCRIPTIONS",
        value_name = "SERVICE/METHOD,..",
        value_delimiter = ',',
        value_parser = parse_method
    )]
    pub(crate) subscriptions: Vec<String>,
    /// How long a key's answers and its hook may take before it moves [default: 5m, or 1h for
    /// live sessions]
    ///
    /// After that a move for balance is called off, and a drain cuts the answers and stores the
    /// key. A stop cuts them shortly before the end of --grace.
    #[arg(long, env = "MANDOLINE_GATE_FINISH_WITHIN", value_name = "DURATION")]
    pub(crate) finish_within: Option<HumanDuration>,
    /// Let a move wait for each GET, for a server whose GETs must not run twice
    ///
    /// Otherwise the gate gives up a GET that has had no answer for 3 s, such as a long poll, and
    /// its caller repeats it at the key's next owner. So it does after the server has broken off.
    #[arg(long, env = "MANDOLINE_GATE_FINISH_GETS")]
    pub(crate) finish_gets: bool,
    /// Tell the hook of keys that had no request or socket for this long; without a hook, such a
    /// session may move [default: 5m, or 30m for live sessions]
    #[arg(long, env = "MANDOLINE_GATE_IDLE_AFTER", value_name = "DURATION")]
    pub(crate) idle_after: Option<HumanDuration>,
    /// The most keys that the server has loaded [default: 100000]
    ///
    /// From nine tenths of the limit, the hook gets the least recently used keys. With --carry and
    /// no store, the server would lose those. So from half of the limit the gate evicts the keys
    /// that have no state, and others only if a new key finds no room. With a hook the gate keeps
    /// the text of each loaded key, so this also limits its memory.
    #[arg(long, env = "MANDOLINE_GATE_MAX_KEYS", value_name = "KEYS")]
    pub(crate) max_keys: Option<NonZeroUsize>,
}

impl GateArgs {
    /// Returns the hook's address, if it is not the server's.
    pub(crate) fn hook_address(&self) -> Option<&Address> {
        self.hook.as_ref()?.at.as_ref()
    }

    pub(crate) fn key(&self) -> Option<&KeyFrom> {
        self.key.as_ref().or_else(|| self.session_cookie.as_ref().map(SessionCookie::key))
    }

    /// Returns true if the keys are sessions that cannot move, because the server has no hook.
    pub(crate) const fn keeps_sessions(&self) -> bool {
        self.session_cookie.is_some() && self.hook.is_none()
    }

    pub(crate) fn finish_within(&self) -> Duration {
        let default =
            if self.keeps_sessions() { SESSION_FINISH_WITHIN } else { DEFAULT_FINISH_WITHIN };
        self.finish_within.map_or(default, |given| given.0)
    }

    pub(crate) fn idle_after(&self) -> Duration {
        let default = if self.keeps_sessions() { SESSION_IDLE_AFTER } else { DEFAULT_IDLE_AFTER };
        self.idle_after.map_or(default, |given| given.0)
    }

    pub(crate) fn max_keys(&self) -> usize {
        self.max_keys.map_or(DEFAULT_MAX_KEYS, NonZeroUsize::get)
    }

    /// Turns on the options that `--store` includes.
    pub(crate) const fn add_implied_options(&mut self) {
        self.carry |= self.store;
        self.pause_sockets |= self.store;
    }

    /// Checks that the options fit each other.
    pub(crate) fn check(&self) -> Result<(), UserError> {
        if self.carry && self.hook.is_none() {
            let option = if self.store { "--store" } else { "--carry" };
            return Err(UserError::new(format!("{option} goes with --gate and --hook"))
                .because("the server gives and takes the bytes of its keys at the hook's path"));
        }
        if self.pause_sockets && !self.carry {
            return Err(UserError::new("--pause-sockets goes with --carry")
                .because("the gate pauses sockets while it copies the memory of their key"));
        }
        if self.carry && !self.store && self.idle_after.is_none() {
            return Err(UserError::new("--carry needs --idle-after, such as 24h")
                .because("a server without a store loses an idle key"));
        }
        let (Some(_), Some(key)) = (self.gate, self.key()) else {
            let options = if self.session_cookie.is_some() {
                "--session-cookie and --hook"
            } else if self.key.is_some() || self.hook.is_some() {
                "--key and --hook"
            } else if self.gate_tls.is_some() || !self.subscriptions.is_empty() {
                "--gate-tls and --subscriptions"
            } else {
                return Ok(());
            };
            return Err(UserError::new(format!("{options} go with --gate"))
                .try_this("--gate 127.0.0.1:9001 --key path:0 -- COMMAND"));
        };
        check_finish_within("--finish-within", self.finish_within)?;
        check_key(key, self.hook.is_some())
    }
}

/// Checks the value of the option with this name.
pub(crate) fn check_finish_within(
    name: &str,
    value: Option<HumanDuration>,
) -> Result<(), UserError> {
    match value.filter(|value| !FINISH_WITHIN_RANGE.contains(&value.0)) {
        Some(value) => Err(UserError::new(format!("{name} is {value}")).try_this("give 1s to 24h")),
        None => Ok(()),
    }
}

/// Checks that a gate can find this key, and name it to a hook.
pub(crate) fn check_key(key: &KeyFrom, has_hook: bool) -> Result<(), UserError> {
    if key.reads_body() || reads_client(key) {
        return Err(UserError::new(format!("the gate cannot use the key {key}"))
            .because("it reads no bodies, and does not know the address of a proxy's client")
            .try_this("send the key in the path, the query or a header"));
    }
    if has_hook && !key.is_whole() {
        return Err(UserError::new(format!("the hook cannot name the grouped key {key}"))
            .try_this("use one part of the request as the key"));
    }
    Ok(())
}

/// Returns the path of a gRPC method.
fn parse_method(text: &str) -> Result<String, &'static str> {
    let is_name =
        |it: &str| !it.is_empty() && it.chars().all(|c| c.is_alphanumeric() || "._".contains(c));
    match text.trim().trim_start_matches('/').split_once('/') {
        Some((service, method)) if is_name(service) && is_name(method) => {
            Ok(format!("/{service}/{method}"))
        }
        _ => Err("give SERVICE/METHOD, with the package, such as chat.v1.Chat/Watch"),
    }
}

/// Returns true if the client's address can be the key.
fn reads_client(key: &KeyFrom) -> bool {
    let (head, ()) = http::Request::new(()).into_parts();
    let has_key =
        |client| key.find_in(&KeyInput { head: &head, host: None, client, body: None }).is_ok();
    has_key(Some(Ipv4Addr::LOCALHOST.into())) && !has_key(None)
}

/// Returns a free address on loopback, for a server without `--for`.
pub(crate) fn free_address() -> Result<Address, UserError> {
    let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|it| it.local_addr());
    let cannot = |error| UserError::new("cannot find a port for the server").because(error);
    Ok(address_of(bound.map_err(cannot)?))
}

/// Converts the address of a bound socket.
pub(crate) fn address_of(mut socket: SocketAddr) -> Address {
    if let SocketAddr::V6(v6) = &mut socket {
        v6.set_scope_id(0);
    }
    socket.to_string().parse().expect("a bound socket has a port")
}
