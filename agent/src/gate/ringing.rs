//! Rings the alarm of a server's key, as a request of the gate's own.

use std::time::Duration;

use mandoline::key_engine::{ExportError, KeyUse, LoadError, NamedKey, Permit, RingEnd, WallClock};
use tokio::time::timeout;

use crate::gate::server_keys::ServerKeys;

/// The wait for a key that is closed or finds no room. After it, the alarm is only postponed.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A call whose handler may run on, unless this is defused.
struct OpenCall<'a>(Option<&'a KeyUse>);

impl ServerKeys {
    /// Asks the server for the key's alarm, and calls it if that is due.
    pub(super) async fn ring(&self, key: NamedKey) -> Result<RingEnd, String> {
        // Without a store, a key that the server does not have has no alarm.
        if !self.engine.has_store() && self.handlers.marks.of(&key.text).is_none() {
            return Ok(RingEnd::NotDue(None));
        }
        let Ok(Ok(permit)) = timeout(ADMIT_TIMEOUT, self.engine.admit(&key)).await else {
            return Ok(RingEnd::Postponed);
        };
        let loaded = if permit.try_load() { Ok(()) } else { permit.load().await };
        match loaded {
            Ok(()) => {}
            Err(LoadError::NotOwner(_)) => return Ok(RingEnd::Postponed),
            Err(LoadError::Unavailable) => return Err("its key cannot be loaded".to_owned()),
        }
        tokio::select! {
            end = self.ring_loaded(&permit) => end,
            () = permit.overdue() => Err("its key has left, or has to be loaded again".to_owned()),
        }
    }

    async fn ring_loaded(&self, permit: &Permit) -> Result<RingEnd, String> {
        let user = permit.key_use.as_ref().expect("the engine made the permit");
        let end = self.call_if_due(permit, user).await;
        if let Err(ExportError::Forgotten(_)) = end {
            user.note_forgotten();
        }

        // The server's answer counts like any output. Even a handler that fails may have made a
        // change, and a row with another time than its state has to be saved again.
        if let Ok(Some(ticket)) = user.note_change() {
            user.until_saved(ticket).await.map_err(|_| "its key's state was not saved")?;
        } else if self.engine.has_store() && end.is_ok() {
            return Ok(RingEnd::Postponed);
        }
        end.map_err(|error| error.to_string())
    }

    async fn call_if_due(&self, permit: &Permit, user: &KeyUse) -> Result<RingEnd, ExportError> {
        let key = user.key();
        let time = self.handlers.alarm_of(key).await?;
        if time.is_none_or(|time| time > WallClock::default().now()) {
            return Ok(RingEnd::NotDue(time));
        }
        // The handler may tell other services of the state, so a crash must not undo that state.
        let is_saved = match user.note_change() {
            Ok(Some(ticket)) => user.until_saved(ticket).await.is_ok(),
            other => other.is_ok(),
        };
        if !is_saved || !permit.guard.still_owned() {
            return Ok(RingEnd::Postponed);
        }

        let mut call = OpenCall(Some(user));
        let response = self.engine.with_suspect(key, self.handlers.post_alarm(key, &permit.guard));
        let response = response.await?;
        call.0 = None;
        self.handlers.check_alarm_response(key, &response)?;
        match self.handlers.alarm_of(key).await? {
            next if next == time => Err(ExportError::Failed(UNCHANGED.to_owned())),
            next => Ok(RingEnd::Handled(next)),
        }
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.inspect(|user| user.abandon());
    }
}

const UNCHANGED: &str = "the key has the same mandoline-alarm after the call: let the handler change the state, so that it names another time or none";
