//! The gate's flags, and how they combine with a service file.

use std::net::SocketAddr;
use std::num::NonZeroUsize;

use clap::Args;
use clap::builder::BoolishValueParser;
use http::uri::Authority;
use mandoline::http::key::KeyFrom;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::session_cookie::SessionCookie;

use crate::gate::config::{
    GateConfig, LimitOptions, check_can_expire, check_finish_within, check_key, read_lifetime,
};
use crate::gate::tls::TlsMode;
use crate::hook_target::HookTarget;
use crate::service::GateFields;
use crate::state_policy::{Spelling, StateOptions, StateSetting};

/// The gate.
#[derive(Debug, Args)]
#[command(next_help_heading = "The gate")]
pub(super) struct GateArgs {
    /// Run as a proxy at this address, and forward only requests for keys that the server owns
    ///
    /// The gate accepts HTTP/1.1, WebSocket, HTTP/2 and gRPC. If it listens on 0.0.0.0, also give
    /// --advertise. It speaks HTTP/2 to the server if --for begins with `grpc://`, and it adds the
    /// caller's address to `x-forwarded-for`.
    ///
    /// The agent exits with an error if another process has the server's port. Unless you give
    /// --insecure, it also refuses a server that listens on all addresses, and an address off
    /// loopback without `--gate-tls mutual`, because callers could then bypass the proxy.
    ///
    /// A request gets 400 if it has no key, or if the server could read its path as a different
    /// one. That is a path with a `.` or `..` segment, a backslash, or two slashes at its start.
    ///
    /// The job must be exclusive, unless you give `--state rebuild`. Without --hook, the state of a
    /// key cannot move, so balancing leaves each key at its server until the key is idle.
    #[arg(
        long,
        env = "MANDOLINE_GATE",
        value_name = "IP:PORT",
        requires_all = ["has_key", "has_command"],
        conflicts_with_all = ["tasks", "dns", "file", "endpoint_slices"]
    )]
    gate: Option<SocketAddr>,
    /// Accept TLS at the gate, with the certificate of --tls-cert and --tls-key [default: no TLS]
    #[arg(long, env = "MANDOLINE_GATE_TLS", value_enum, value_name = "MODE")]
    gate_tls: Option<TlsMode>,
    /// The host name that the certificates of all gates of the job contain. Other gates check for
    /// this name, and so do callers without TLS settings for the job [default: the gate's address]
    #[arg(long, env = "MANDOLINE_GATE_TLS_NAME", requires = "gate_tls", value_name = "NAME")]
    gate_tls_name: Option<String>,
    /// Forward a request for another server's key to that server's gate, so that any load balancer
    /// can stand in front of the gates
    ///
    /// Give this option to all gates of the job. Such a gate opens its port only while its server
    /// is registered, so that a load balancer tries another gate meanwhile. It accepts the headers
    /// that name a user, such as `mandoline-subject`, only from callers whose certificate has the
    /// permission `proxy`.
    #[arg(long, env = "MANDOLINE_GATE_BACKHAUL")]
    backhaul: bool,
    /// Where a request has its key, such as path:0, header:x-room or query:room
    ///
    /// Give the same value as to the proxy or the other callers. The key cannot be in the body, and
    /// cannot be the client's address.
    #[arg(long, env = "MANDOLINE_GATE_KEY", value_name = "KEY")]
    key: Option<KeyFrom>,
    /// Shard browser sessions: use the cookie of the proxy's `session_cookie` as the key
    ///
    /// Without --hook, a session stays on its server while it is live. A session becomes live when
    /// the browser first sends its cookie back, and stays live until it has had no request or open
    /// socket for --idle-after. Before that it stays for up to 5 minutes. A drain or a reload waits
    /// for live sessions until --finish-within expires, and a shutdown waits until --grace expires.
    /// The job must be exclusive.
    #[arg(
        long,
        env = "MANDOLINE_GATE_SESSION_COOKIE",
        value_name = "NAME",
        conflicts_with = "key"
    )]
    session_cookie: Option<SessionCookie>,
    /// The hook: a path on your server at which the gate fetches, installs and evicts keys
    ///
    /// At its start, the gate sends the hook a GET for a made-up key. After a 204, it saves all
    /// state in a store, as with --store. After a 405 or 501, it only POSTs the keys to save and
    /// evict, as with `--state own`. Any other response stops the gate.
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
    /// requests of callers. Your hook has to return 403 if that header is missing, or else the gate
    /// refuses to start. It also refuses a server with several worker processes.
    ///
    /// If the task loses a key while the server is handling a request for it, the gate calls the
    /// hook once the server has responded, or after a minute. Only then does the gate accept
    /// requests for that key again.
    #[arg(long, env = "MANDOLINE_GATE_HOOK", value_name = "/PATH")]
    hook: Option<HookTarget>,
    /// Say that the gate need not look after the server's state, so that keys move freely
    ///
    /// The hook, if there is one, then gets only POSTs. Only `rebuild` allows an affinity job.
    /// There the next owner of a key does not wait for the old one. The requests in flight finish
    /// after the move, and then the hook gets ten attempts to evict the key. In such a job, the
    /// header `mandoline-since` may also change although the key has not moved.
    #[arg(long, env = "MANDOLINE_GATE_STATE", value_enum, value_name = "HOW")]
    state: Option<StateSetting>,
    /// Keep state only in memory, and copy it to the next server when its key moves; a crash loses
    /// the state
    ///
    /// The gate reads the state by GET HOOK?key=KEY, to which the server responds with the
    /// serialised state, or with 204 if it has none. The next gate writes it by PUT HOOK?key=KEY,
    /// which replaces the key's state. A key moves only after the next server has accepted its
    /// state, which can be up to 16 MiB. A PUT with an empty body begins a new key.
    ///
    /// Each PUT has the header `mandoline-mark`, which the server keeps with the key's state. The
    /// server has to return that mark in its responses to the PUT, to the GET, and to each write or
    /// WebSocket upgrade of the key. Otherwise the caller gets 502.
    ///
    /// The job must be exclusive, and all its gates need this option. Evicting an idle key would
    /// lose its state, so keys stay in memory unless you give --expire-after or --idle-after.
    #[arg(long, env = "MANDOLINE_GATE_CARRY")]
    carry: bool,
    /// With --carry, copy a key's state before closing its WebSockets and event streams [default:
    /// true]
    ///
    /// The gate pauses the connections, and closes them only when it has a copy of the state. So a
    /// server that deletes a room when its last client leaves loses no room in a move. With
    /// --pause-sockets=false, the connections close first, and the gate carries the state that the
    /// server's close handlers leave. With --store, sockets always pause.
    #[arg(long, env = "MANDOLINE_GATE_PAUSE_SOCKETS", value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    pause_sockets: Option<bool>,
    /// Save each key's state in a database before the server's responses and messages leave the
    /// gate, so that a crash loses no acknowledged write
    ///
    /// This is the default for a hook with the handlers that --carry describes, and the option only
    /// insists on them. Put the database's URL into the environment variable MANDOLINE_STORE, which
    /// the server does not inherit.
    ///
    /// The server has to respond to the hook's GET while it handles other requests.
    #[arg(long, env = "MANDOLINE_GATE_STORE")]
    store: bool,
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
    subscriptions: Vec<String>,
    /// How long a move waits for a key's requests in flight and for its hook [default: 5m, or 1h
    /// for live sessions]
    ///
    /// When this time expires, a move that only balances load is cancelled, but a drain aborts the
    /// responses and saves the key. A shutdown aborts them shortly before --grace expires.
    #[arg(long, env = "MANDOLINE_GATE_FINISH_WITHIN", value_name = "DURATION")]
    finish_within: Option<HumanDuration>,
    /// Make a move wait for every GET request, for a server whose GETs must not run twice
    ///
    /// Without this option, a move abandons a GET that has had no response for 3 s, such as a long
    /// poll, and the caller retries it at the key's next owner. The caller also retries a GET if
    /// the server closes the connection without a response.
    #[arg(long, env = "MANDOLINE_GATE_FINISH_GETS")]
    finish_gets: bool,
    /// Ask the hook to evict a key that has had no request or open socket for this long. Without a
    /// hook, the key may move after this time [default: 5m; 30m for live sessions; never with
    /// --carry and no store]
    #[arg(long, env = "MANDOLINE_GATE_IDLE_AFTER", value_name = "DURATION")]
    idle_after: Option<HumanDuration>,
    /// Delete a key's state once it has not changed for this long, such as 30d [default: never]
    ///
    /// Reads and moves do not renew a key. A key stays while it has an alarm, or an open request or
    /// socket. The hook needs the handlers that --carry describes. Give all gates of the job the
    /// same value.
    #[arg(long, env = "MANDOLINE_GATE_EXPIRE_AFTER", value_name = "DURATION")]
    expire_after: Option<HumanDuration>,
    /// The largest number of keys that the server may have loaded [default: 100000]
    ///
    /// At 90 % of the limit, the gate starts asking the hook to evict the least recently used keys.
    /// With --carry and no store, that would lose their state. So in that case the gate starts at
    /// half of the limit, evicts only the keys that have no state, and responds with 507 if there
    /// is no room for a new key. A gate with a hook keeps the text of each loaded key, so this
    /// option also limits the gate's own memory.
    #[arg(long, env = "MANDOLINE_GATE_MAX_KEYS", value_name = "KEYS")]
    max_keys: Option<NonZeroUsize>,
}

impl GateArgs {
    /// Returns the gate's settings, or `None` for an agent without a gate.
    pub(super) fn to_config(
        &self,
        file: GateFields,
        host_header: Option<Authority>,
    ) -> Result<Option<GateConfig>, UserError> {
        let Some(listen) = self.gate else { return self.check_unused().map(|()| None) };
        let (key, cookie) = match (&self.key, &self.session_cookie) {
            (None, None) => (file.key, file.session_cookie),
            (key, cookie) => (key.clone(), cookie.clone()),
        };
        let key = key.or_else(|| cookie.as_ref().map(|cookie| cookie.key().clone()));
        let key = key.expect("clap requires a key or a service file with --gate");

        let Self {
            carry, pause_sockets, store, state, finish_within, idle_after, max_keys, ..
        } = *self;
        let flags = StateOptions { hook: self.hook.clone(), carry, pause_sockets, store, state };
        let state = flags.or(file.state).into_policy(cookie.is_some(), Spelling::Flags)?;
        check_key(&key, state.hook().is_some())?;
        check_finish_within("--finish-within", finish_within)?;
        let lifetime = read_lifetime("--expire-after", self.expire_after)?;
        let limits = LimitOptions { finish_within, idle_after, max_keys, lifetime }.or(file.limits);
        if limits.lifetime.is_some() {
            check_can_expire("--expire-after", &state)?;
        }
        Ok(Some(GateConfig {
            listen,
            tls: self.gate_tls,
            tls_name: self.gate_tls_name.clone(),
            host_header,
            key,
            limits: limits.with_defaults(&state),
            state,
            subscriptions: self.subscriptions.clone(),
            finishes_gets: self.finish_gets,
            backhaul: self.backhaul,
            trusts_request_ids: file.idempotency_keys,
        }))
    }

    /// Fails if an agent without a gate has an option whose promise only a gate can keep.
    fn check_unused(&self) -> Result<(), UserError> {
        let options = if self.session_cookie.is_some() {
            "--session-cookie and --hook"
        } else if self.key.is_some() || self.hook.is_some() {
            "--key and --hook"
        } else if self.carry || self.store || self.pause_sockets == Some(true) {
            "--carry, --store and --pause-sockets"
        } else if self.expire_after.is_some() {
            "--expire-after and --hook"
        } else if self.backhaul {
            "--backhaul and --key"
        } else if self.state.is_some() {
            "--state and --key"
        } else if self.gate_tls.is_some() || !self.subscriptions.is_empty() {
            "--gate-tls and --subscriptions"
        } else {
            return Ok(());
        };
        Err(UserError::new(format!("{options} go with --gate"))
            .try_this("--gate 127.0.0.1:9001 --key path:0 -- COMMAND"))
    }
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
