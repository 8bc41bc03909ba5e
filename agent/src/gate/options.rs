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

use crate::gate::tls::TlsMode;
use crate::hook_target::HookTarget;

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
    /// Run as a proxy at this address, and forward only requests for keys that the server owns
    ///
    /// The gate accepts HTTP/1.1, WebSocket, HTTP/2 and gRPC. If it listens on 0.0.0.0, also give
    /// --advertise. It speaks HTTP/2 to the server if --for begins with `grpc://`, and it adds the
    /// caller's address to `x-forwarded-for`.
    ///
    /// The agent exits with an error if another process has the server's port. A server that
    /// listens on all addresses raises an alarm, because callers could bypass the gate. With
    /// `--gate-tls mutual`, such a server is an error.
    ///
    /// A request gets 400 if it has no key, or if the server could read its path as a different
    /// one. That is a path with a `.` or `..` segment, a backslash, or two slashes at its start.
    ///
    /// In an affinity job, the next owner of a key does not wait for the old one. The requests in
    /// flight finish after the move, and then the hook gets ten attempts to save the key. In such a
    /// job, the header `mandoline-since` may also change although the key has not moved.
    #[arg(
        long,
        env = "MANDOLINE_GATE",
        value_name = "IP:PORT",
        requires_all = ["has_key", "has_command"],
        conflicts_with_all = ["tasks", "dns", "file", "endpoint_slices"]
    )]
    pub(crate) gate: Option<SocketAddr>,
    /// Accept TLS at the gate, with the certificate of --tls-cert and --tls-key [default: no TLS]
    #[arg(long, env = "MANDOLINE_GATE_TLS", value_enum, value_name = "MODE")]
    pub(crate) gate_tls: Option<TlsMode>,
    /// The host name that the certificates of all gates of the job contain. With --carry, a gate
    /// checks for this name when it calls another gate [default: the other gate's address]
    #[arg(long, env = "MANDOLINE_GATE_TLS_NAME", requires = "gate_tls", value_name = "NAME")]
    pub(crate) gate_tls_name: Option<String>,
    /// Where a request has its key, such as path:0, header:x-room or query:room
    ///
    /// Give the same value as to the proxy or the other callers. The key cannot be in the body, and
    /// cannot be the client's address.
    #[arg(long, env = "MANDOLINE_GATE_KEY", value_name = "KEY")]
    pub(crate) key: Option<KeyFrom>,
    /// Shard browser sessions: use the cookie of the proxy's `session_cookie` as the key
    ///
    /// Without --hook, a session stays on its server while it is live. A session becomes live when
    /// the browser first sends its cookie back, and stays live until it has had no request or open
    /// socket for --idle-after. A drain or a reload waits for live sessions until --finish-within
    /// expires, and a shutdown waits until --grace expires. The job must be exclusive.
    #[arg(
        long,
        env = "MANDOLINE_GATE_SESSION_COOKIE",
        value_name = "NAME",
        conflicts_with = "key"
    )]
    pub(crate) session_cookie: Option<SessionCookie>,
    /// The hook: a path on your server to which the gate POSTs the keys to save and evict
    ///
    /// A gRPC server can serve the hook at a separate address, such as
    /// http://127.0.0.1:9100/unload. Otherwise the hook shares the server's port, and the gate
    /// returns 404 to callers for every path that begins with the hook's path.
    ///
    /// While the hook saves a key, new requests for that key wait for up to 10 s. A call of the
    /// hook may take up to a minute. If the call fails, or returns 409 with {"busy": ["KEY"]}, the
    /// server keeps serving those keys, and the gate tries again later.
    ///
    /// The gate's calls have the header `mandoline-hook: 1`, which the gate removes from the
    /// requests of callers. Your hook should return 403 if that header is missing.
    ///
    /// If the task loses a key while the server is handling a request for it, the gate calls the
    /// hook once the server has responded, or after a minute. Only then does the gate accept
    /// requests for that key again.
    #[arg(long, env = "MANDOLINE_GATE_HOOK", value_name = "/PATH")]
    pub(crate) hook: Option<HookTarget>,
    /// Copy each key's state to the next server when the key moves; a crash still loses the state
    ///
    /// The gate reads the state by GET HOOK?key=KEY, to which the server responds with the
    /// serialised state, or with 204 if it has none. The next gate writes it by PUT HOOK?key=KEY,
    /// which replaces the key's state. A key moves only after the next server has accepted its
    /// state, which can be up to 16 MiB.
    ///
    /// The job must be exclusive, and all its gates need this option. Without a store, evicting an
    /// idle key loses its state, so you have to choose --idle-after yourself.
    #[arg(long, env = "MANDOLINE_GATE_CARRY")]
    pub(crate) carry: bool,
    /// With --carry, copy a key's state before closing its WebSockets and event streams
    ///
    /// Use this for a server that deletes a room when its last client leaves. The gate pauses the
    /// connections, and closes them only when it has a copy of the state. Changes that the server
    /// makes when the connections close are not carried. Without this option, the connections close
    /// first, and the gate carries the state that is left.
    #[arg(long, env = "MANDOLINE_GATE_PAUSE_SOCKETS")]
    pub(crate) pause_sockets: bool,
    /// Save each key's state in a database before the server's responses and messages leave the
    /// gate, so that a crash loses no acknowledged write
    ///
    /// Put the database's URL into the environment variable MANDOLINE_STORE, which the server does
    /// not inherit. Run `mandoline store bind JOB` once before you start the gates. This option
    /// includes --carry and --pause-sockets.
    ///
    /// Before the first request for a key, the gate sends a PUT to the hook with the header
    /// `mandoline-mark`. The server has to return that mark with each GET of the key's state, and
    /// has to respond to such a GET while it handles other requests.
    #[arg(long, env = "MANDOLINE_GATE_STORE")]
    pub(crate) store: bool,
    /// The gRPC methods whose clients reconnect by themselves, such as chat.Chat/Watch
    ///
    /// When a key moves, the gate ends the calls of these methods immediately, with UNAVAILABLE. It
    /// waits for the calls of all other methods to finish.
    #[arg(
        long,
        env = "MANDOLINE_GATE_SUBSCRIPTIONS",
        value_name = "SERVICE/METHOD,..",
        value_delimiter = ',',
        value_parser = parse_method
    )]
    pub(crate) subscriptions: Vec<String>,
    /// How long a move waits for a key's requests in flight and for its hook [default: 5m, or 1h
    /// for live sessions]
    ///
    /// When this time expires, a move that only balances load is cancelled, but a drain aborts the
    /// responses and saves the key. A shutdown aborts them shortly before --grace expires.
    #[arg(long, env = "MANDOLINE_GATE_FINISH_WITHIN", value_name = "DURATION")]
    pub(crate) finish_within: Option<HumanDuration>,
    /// Make a move wait for every GET request, for a server whose GETs must not run twice
    ///
    /// Without this option, a move abandons a GET that has had no response for 3 s, such as a long
    /// poll, and the caller retries it at the key's next owner. The caller also retries a GET if
    /// the server closes the connection without a response.
    #[arg(long, env = "MANDOLINE_GATE_FINISH_GETS")]
    pub(crate) finish_gets: bool,
    /// Ask the hook to evict a key that has had no request or open socket for this long. Without a
    /// hook, a session may move after this time [default: 5m, or 30m for live sessions]
    #[arg(long, env = "MANDOLINE_GATE_IDLE_AFTER", value_name = "DURATION")]
    pub(crate) idle_after: Option<HumanDuration>,
    /// The largest number of keys that the server may have loaded [default: 100000]
    ///
    /// At 90 % of the limit, the gate starts asking the hook to evict the least recently used keys.
    /// With --carry and no store, that would lose their state. So in that case the gate starts at
    /// half of the limit, evicts the keys that have no state, and evicts others only if there is no
    /// room for a new key. A gate with a hook keeps the text of each loaded key, so this option
    /// also limits the gate's own memory.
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
                .because("the gate reads and writes each key's state at the hook's path")
                .try_this("add --hook PATH; under `mandoline dev`, a program that links the library needs --linked instead"));
        }
        if self.pause_sockets && !self.carry {
            return Err(UserError::new("--pause-sockets goes with --carry")
                .because("the gate pauses sockets while it copies the state of their key"));
        }
        if self.carry && !self.store && self.idle_after.is_none() {
            return Err(UserError::new("--carry needs --idle-after, such as 24h")
                .because("without a store, evicting an idle key loses its state"));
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
