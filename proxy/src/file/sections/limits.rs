//! The sections `response_cache` and `pauses` of a proxy's configuration file.

use std::path::{Path, PathBuf};

use http::header::{HeaderName, HeaderValue};
use mandoline_config_values::units::{ByteSize, HumanDuration};
use mandoline_config_values::yaml_file;
use mandoline_core::model::user_error::UserError;
use serde::Deserialize;

use crate::config::{PauseExemptions, ProxyConfig};
use crate::response_cache::CacheLimits;

/// The memory of the cache.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "response_cache"))]
pub(crate) struct CacheMemorySection {
    /// The memory for all responses. Those that were not used lately make room.
    #[cfg_attr(test, schemars(extend("default" = "256MiB")))]
    memory: Option<ByteSize>,
    /// The largest response to store. It is at most an eighth of `memory`, which also caps the
    /// default.
    #[cfg_attr(test, schemars(extend("default" = "8MiB")))]
    response_bytes: Option<ByteSize>,
}

impl CacheMemorySection {
    /// Returns the limits of the cache.
    pub(crate) fn limits(self) -> Result<CacheLimits, UserError> {
        let defaults = CacheLimits::default();
        let bytes = self.memory.map_or(defaults.bytes, |ByteSize(bytes)| bytes);
        let max_response_bytes = bytes / 8;
        let default_response_bytes = max_response_bytes.min(defaults.response_bytes as u64);
        let response_bytes =
            self.response_bytes.map_or(default_response_bytes, |ByteSize(given)| given);
        if response_bytes > max_response_bytes {
            return Err(UserError::new("response_cache: response_bytes is too large").because(
                format!("it can be an eighth of memory, which is {max_response_bytes} bytes"),
            ));
        }
        if response_bytes == 0 {
            return Err(UserError::new("response_cache: no response has room")
                .try_this("give more memory, or remove cache from the routes"));
        }
        Ok(CacheLimits {
            bytes,
            response_bytes: usize::try_from(response_bytes).unwrap_or(usize::MAX),
        })
    }
}

/// Limits and exemptions of pauses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "pauses"))]
pub(crate) struct PausesSection {
    /// A file that keeps the pauses, for a start without assigners. The default is the top-level
    /// `cache`, if set, plus `.flags`.
    pub(crate) cache: Option<PathBuf>,
    /// How long all pauses together may hold one request, up to 24h.
    #[cfg_attr(test, schemars(extend("default" = "300s")))]
    wait: Option<HumanDuration>,
    /// How many requests one pause may hold, up to 1,000,000.
    #[cfg_attr(test, schemars(extend("default" = 8000)))]
    requests: Option<usize>,
    /// The memory for the heads and bodies that one pause holds.
    #[cfg_attr(test, schemars(extend("default" = "48MiB")))]
    bytes: Option<ByteSize>,
    /// Requests for exactly these paths are never paused.
    exempt_paths: Vec<Box<str>>,
    /// Requests with this secret header are never paused. The proxy removes it.
    exempt_header: Option<ExemptHeaderSection>,
}

/// A header with a secret. Pauses do not hold requests that have it.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "exempt_header"))]
struct ExemptHeaderSection {
    /// The name of the header.
    #[cfg_attr(test, schemars(length(min = 1)))]
    name: String,
    /// A file with the header's value on one line.
    secret_file: PathBuf,
}

impl PausesSection {
    /// Overwrites the settings that the file sets. Relative paths start at the folder `base_dir`.
    pub(crate) fn apply(&self, to: &mut ProxyConfig, base_dir: &Path) -> Result<(), UserError> {
        to.timeouts.pause = self.wait.map_or(to.timeouts.pause, |HumanDuration(wait)| wait);
        to.limits.paused_requests = self.requests.unwrap_or(to.limits.paused_requests);
        if let Some(ByteSize(bytes)) = self.bytes {
            to.limits.paused_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
        let paths = self.exempt_paths.clone();
        let header = self.exempt_header(base_dir)?;
        to.exempt = PauseExemptions { paths, header };
        Ok(())
    }

    /// Reads the secret of the exempt header, if there is one.
    fn exempt_header(
        &self,
        base_dir: &Path,
    ) -> Result<Option<(HeaderName, HeaderValue)>, UserError> {
        let Some(ExemptHeaderSection { name, secret_file }) = &self.exempt_header else {
            return Ok(None);
        };
        let failure = |what: String| UserError::new(format!("pauses.exempt_header: {what}"));
        let header = HeaderName::try_from(name.as_str())
            .map_err(|_| failure(format!("{name:?} is not a valid header name")))?;
        let secret_file = base_dir.join(secret_file);
        let path = secret_file.display();
        let secret = yaml_file::read_text(&secret_file).map_err(|error| {
            failure(format!("cannot read the secret in {path}")).because(error.line())
        })?;
        let secret = HeaderValue::try_from(secret.trim()).ok().filter(|secret| !secret.is_empty());
        let mut secret = secret
            .ok_or_else(|| failure(format!("the secret in {path} must be one line of text")))?;
        secret.set_sensitive(true);
        Ok(Some((header, secret)))
    }
}
