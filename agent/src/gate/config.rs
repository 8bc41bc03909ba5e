//! The checked settings of a gate, and their defaults.

use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::time::Duration;

use http::uri::Authority;
use mandoline::http::key::{KeyFrom, KeyInput};
use mandoline::key_engine::Lifetime;
use mandoline_config_values::units::HumanDuration;
use mandoline_core::model::task::Address;
use mandoline_core::model::user_error::UserError;

use crate::gate::tls::TlsMode;
use crate::state_policy::StatePolicy;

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

/// What a gate does. It stays the same for all servers that reloads start.
#[derive(Clone, Debug)]
pub(crate) struct GateConfig {
    pub(crate) listen: SocketAddr,
    pub(crate) tls: Option<TlsMode>,
    /// The host name in the certificates of all gates of the job.
    pub(crate) tls_name: Option<String>,
    /// The header `Host` of the gate's own calls to its server.
    pub(crate) host_header: Option<Authority>,
    pub(crate) key: KeyFrom,
    pub(crate) state: StatePolicy,
    pub(crate) limits: GateLimits,
    /// The paths of the gRPC methods that a move ends at once.
    pub(crate) subscriptions: Vec<String>,
    /// Whether a move waits for a GET that looks like a long poll.
    pub(crate) finishes_gets: bool,
    /// Whether the gate forwards requests for the keys of other tasks.
    pub(crate) backhaul: bool,
    /// Whether it may repeat any of those that has an `Idempotency-Key`.
    pub(crate) trusts_request_ids: bool,
}

impl GateConfig {
    /// Returns the hook's address, if it is not the server's.
    pub(crate) fn hook_address(&self) -> Option<&Address> {
        self.state.hook()?.at.as_ref()
    }
}

/// How long and how many keys a server keeps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GateLimits {
    pub(crate) finish_within: Duration,
    /// `Duration::MAX` if no key ever counts as idle.
    pub(crate) idle_after: Duration,
    pub(crate) max_keys: usize,
    /// `None` if no state expires.
    pub(crate) lifetime: Option<Lifetime>,
}

/// The limits that the user has given, by flags or in a service file.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LimitOptions {
    pub(crate) finish_within: Option<HumanDuration>,
    pub(crate) idle_after: Option<HumanDuration>,
    pub(crate) max_keys: Option<NonZeroUsize>,
    pub(crate) lifetime: Option<Lifetime>,
}

impl LimitOptions {
    /// Takes the limits that are not set from a service file.
    pub(crate) fn or(self, file: Self) -> Self {
        Self {
            finish_within: self.finish_within.or(file.finish_within),
            idle_after: self.idle_after.or(file.idle_after),
            max_keys: self.max_keys.or(file.max_keys),
            lifetime: self.lifetime.or(file.lifetime),
        }
    }

    /// Adds the defaults for a gate with this policy.
    pub(crate) fn with_defaults(self, state: &StatePolicy) -> GateLimits {
        let (finish_within, idle_after) = match state {
            StatePolicy::Sessions => (SESSION_FINISH_WITHIN, SESSION_IDLE_AFTER),
            // Evicting an idle key would delete the only copy of its state.
            StatePolicy::Carried(..) => (DEFAULT_FINISH_WITHIN, Duration::MAX),
            _ => (DEFAULT_FINISH_WITHIN, DEFAULT_IDLE_AFTER),
        };
        GateLimits {
            finish_within: self.finish_within.map_or(finish_within, |given| given.0),
            idle_after: self.idle_after.map_or(idle_after, |given| given.0),
            max_keys: self.max_keys.map_or(DEFAULT_MAX_KEYS, NonZeroUsize::get),
            lifetime: self.lifetime,
        }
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

/// Reads the value of the option with this name.
pub(crate) fn read_lifetime(
    name: &str,
    value: Option<HumanDuration>,
) -> Result<Option<Lifetime>, UserError> {
    let Some(value) = value else { return Ok(None) };
    let invalid = |why| UserError::new(format!("{name} is {value}")).because(why);
    value.0.try_into().map(Some).map_err(invalid)
}

/// Checks that a gate with this policy can follow the option with this name, and delete old state.
pub(crate) fn check_can_expire(name: &str, state: &StatePolicy) -> Result<(), UserError> {
    if state.carries() || matches!(state, StatePolicy::ByHook(_)) {
        return Ok(());
    }
    Err(UserError::new(format!("{name} needs a hook with the handlers GET and PUT"))
        .because("the gate can delete only state that it saves or carries")
        .try_this("remove the setting, or add the handlers that docs/hook.md describes"))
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

/// Returns true if the client's address can be the key.
fn reads_client(key: &KeyFrom) -> bool {
    let (head, ()) = http::Request::new(()).into_parts();
    let has_key =
        |client| key.find_in(&KeyInput { head: &head, host: None, client, body: None }).is_ok();
    has_key(Some(Ipv4Addr::LOCALHOST.into())) && !has_key(None)
}
