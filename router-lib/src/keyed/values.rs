//! The values in a task's memory. The engine decides when they come and go.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use mandoline_core::model::name::KindName;
use mandoline_plumbing::lock::lock;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;

use crate::key_engine::{
    Application, Export, ExportError, HashedState, ImportError, KeyUse, NamedKey, Ownership,
    StateDigest, Ticket, UnloadReason, WallClock, WallTime, alarm_time,
};
use crate::keyed::codec::{Codec, catch_panic, discard};
use crate::keyed::error::Error;
use crate::keyed::slot_value::SlotValue;
use crate::keyed::watchers::Watchers;
use crate::startup_warning::warn_or_print;

/// With a million keys, a shard that grows moves only a few thousand of them under its lock.
const SHARDS: usize = 256;

/// A type that a map can hold. A key without a value reads as the default.
pub trait Value: Default + Serialize + DeserializeOwned + Send + 'static {}

impl<T: Default + Serialize + DeserializeOwned + Send + 'static> Value for T {}

/// The values of one kind, by their keys.
///
/// Each value has a lock of its own, so a slow closure delays no other key. Locks are taken in the
/// order slot, shard, engine, and none of the user's code runs under the last two.
///
/// An operation takes its ticket under the slot's lock, while the slot is in its shard. So an
/// export that begins after the ticket sees the change, and a read that sees the change gets its
/// ticket.
pub(super) struct Values<T> {
    shards: Box<[Mutex<Shard<T>>]>,
    settings: ValueSettings<T>,
    pub(super) watchers: Arc<Watchers>,
    full: Warning,
    failed_updates: Warning,
    failed_exports: Warning,
    failed_imports: Warning,
}

/// How a map treats the values of one kind.
pub(super) struct ValueSettings<T> {
    pub(super) kind: Option<KindName>,
    pub(super) codec: Codec,
    pub(super) alarm_of: AlarmOf<T>,
    pub(super) remember_for: Option<Duration>,
    pub(super) map: MapSettings,
}

/// How it treats all values.
#[derive(Clone)]
pub(super) struct MapSettings {
    pub(super) max_keys: usize,
    pub(super) update_check: UpdateCheck,
    pub(super) clock: WallClock,
}

/// Who checks that a changed value can be read back, and has the one from before.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UpdateCheck {
    /// The save does, and the engine reports the values that cannot be exported or imported.
    Store,
    /// The update does, and keeps the bytes.
    Backup,
    /// Nobody does before the key has to move.
    None,
}

/// What a closure has done with its value.
pub(super) enum Effect {
    Changed,
    Unchanged,
}

/// A key's alarm. That of a key without a value is for its request ids.
#[derive(Clone, Copy, Default)]
pub(super) struct SavedAlarm {
    pub(super) time: Option<WallTime>,
    pub(super) has_value: bool,
}

/// The program's function for the time of a value's alarm, if it has one.
type AlarmOf<T> = Option<fn(&T) -> Option<SystemTime>>;

type Shard<T> = HashMap<Arc<str>, Slot<T>>;

/// The place of a value. It is empty if the value was removed while a thread waited for the lock.
type Slot<T> = Arc<Mutex<Option<SlotValue<T>>>>;

/// A serialised state, and its alarm.
struct Encoded {
    bytes: Bytes,
    alarm: Option<WallTime>,
    is_alarm_known: bool,
}

/// The result of an operation, which no caller may see before the ticket is saved.
pub(super) type Unsaved<R> = (R, Option<Ticket>);

impl<T: Value> Values<T> {
    pub(super) fn new(settings: ValueSettings<T>) -> Self {
        Self {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            settings,
            watchers: Arc::default(),
            full: Warning::default(),
            failed_updates: Warning::default(),
            failed_exports: Warning::default(),
            failed_imports: Warning::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.shards.iter().map(|shard| lock(shard).len()).sum()
    }

    pub(super) const fn clock(&self) -> &WallClock {
        &self.settings.map.clock
    }

    pub(super) const fn kind(&self) -> Option<&KindName> {
        self.settings.kind.as_ref()
    }

    pub(super) const fn remember_for(&self) -> Option<Duration> {
        self.settings.remember_for
    }

    /// Names a key of this kind.
    pub(super) fn key(&self, text: &str) -> NamedKey {
        NamedKey { kind: self.settings.kind.clone(), ..NamedKey::new(text) }
    }

    pub(super) fn read<R>(
        &self,
        user: &KeyUse,
        read: impl FnOnce(Option<&T>) -> R,
    ) -> Result<Unsaved<R>, Error> {
        let slot = self.slot(user.key());
        let content = slot.as_deref().map(lock);
        let ticket = user.ticket()?;
        let held = content.as_deref().and_then(Option::as_ref);
        let value = held.map_or(Ok(None), SlotValue::value)?;
        Ok((catch_panic(|| read(value)).ok_or(Error::Panicked)?, ticket))
    }

    pub(super) fn read_alarm(&self, user: &KeyUse) -> Result<Unsaved<SavedAlarm>, Error> {
        let slot = self.slot(user.key());
        let content = slot.as_deref().map(lock);
        let ticket = user.ticket()?;
        let Some(Some(held)) = content.as_deref() else {
            return Ok((SavedAlarm::default(), ticket));
        };
        let time = alarm_of(self.settings.alarm_of, held)?;
        Ok((SavedAlarm { time, has_value: held.value()?.is_some() }, ticket))
    }

    /// Drops the requests whose time is over, and with the last one the state of a deleted key.
    pub(super) fn forget_requests(&self, user: &KeyUse) -> Result<Unsaved<()>, Error> {
        self.update(user, |_| ((), Effect::Changed))
    }

    pub(super) fn update<R>(
        &self,
        user: &KeyUse,
        change: impl FnOnce(&mut SlotValue<T>) -> (R, Effect),
    ) -> Result<Unsaved<R>, Error> {
        // A round is repeated if another thread has just added or removed the key.
        loop {
            let (slot, is_new) = match self.slot(user.key()) {
                Some(slot) => (slot, false),
                None => (new_slot(SlotValue::default()), true),
            };
            let mut content = lock(&slot);
            let Some(held) = content.as_mut() else { continue };
            if is_new && !self.link(user, &slot)? {
                continue;
            }
            let ticket = user.note_change()?;
            held.value()?;
            if !held.requests.is_empty() {
                held.requests.forget_old(self.clock().now());
            }
            let error = match catch_panic(|| change(held)) {
                None => Error::Panicked,
                Some((result, _)) if held.is_empty() => {
                    self.unlink(user);
                    if !is_new {
                        self.watchers.note_change(&user.key().text);
                    }
                    discard(content.take());
                    return Ok((result, ticket));
                }
                Some((result, Effect::Unchanged)) => return Ok((result, ticket)),
                Some((result, Effect::Changed)) => match self.accept(user, held) {
                    Ok(()) => return Ok((result, ticket)),
                    Err(error) => error,
                },
            };

            // The value may be half changed, so it must be neither served, moved nor saved. The
            // engine has to know first, or it would save the missing value as a deletion.
            if user.void_copy() || is_new {
                self.unlink(user);
                discard(content.take());
                return Err(error);
            }
            return Err(if held.undo(self.settings.codec) { error } else { Error::ValueLost });
        }
    }

    pub(super) fn remove(&self, user: &KeyUse) -> Result<Unsaved<Option<T>>, Error> {
        let slot = self.slot(user.key());
        let Some(mut content) = slot.as_deref().map(lock).filter(|it| it.is_some()) else {
            // The caller learns that the key is absent, which may be an unsaved change too.
            return Ok((None, user.ticket()?));
        };
        let ticket = user.note_change()?;
        let held = content.as_mut().expect("the slot was found to have content");
        let value = held.replace(None);
        held.requests.forget_old(self.clock().now());
        if held.is_empty() {
            self.unlink(user);
            self.watchers.note_change(&user.key().text);
            *content = None;
        } else {
            // A request that is repeated after the deletion must not run again.
            self.accept(user, held)?;
        }
        Ok((value, ticket))
    }

    /// Makes a change known. Fails if the value could not move, so that its update is undone.
    fn accept(&self, user: &KeyUse, held: &mut SlotValue<T>) -> Result<(), Error> {
        let alarm = alarm_of(self.settings.alarm_of, held)?;
        if self.settings.map.update_check == UpdateCheck::Backup {
            held.back_up(self.settings.codec).map_err(|why| {
                self.failed_updates.show(user.key(), "is not updated", &why);
                Error::InvalidValue
            })?;
        }
        user.note_alarm(alarm);
        self.watchers.note_change(&user.key().text);
        Ok(())
    }

    /// Serialises a key's value, and finds its alarm under the same lock.
    async fn encode(&self, key: &NamedKey) -> Result<Option<Encoded>, ExportError> {
        let Some(slot) = self.slot(key) else { return Ok(None) };
        let ValueSettings { codec, alarm_of: time_of, .. } = self.settings;
        let has_alarms = self.has_alarms();
        let encode = move |held: &SlotValue<T>| {
            let bytes = held.encode(codec)?;
            let alarm = alarm_of(time_of, held).map_err(|_| ALARM_PANICKED)?;
            // Only a version with an alarm of its own, or the one of a deletion, may end the row's.
            let is_alarm_known = time_of.is_some() || (has_alarms && held.was_deleted);
            let alarm = alarm.filter(|_| has_alarms);
            Ok::<_, String>(Encoded { bytes: bytes.into(), alarm, is_alarm_known })
        };
        let unlocked = slot.try_lock().ok().map(|content| content.as_ref().map(encode));
        let encoded = match unlocked {
            Some(encoded) => encoded,
            // A closure has the value. All keys share this thread, so another one waits for it.
            None => spawn_blocking(move || lock(&slot).as_ref().map(encode))
                .await
                .map_err(|error| ExportError::Failed(error.to_string()))?,
        };
        (encoded.transpose())
            .inspect_err(|why| self.warn_of_move(&self.failed_exports, key, "cannot leave", why))
            .map_err(ExportError::InvalidState)
    }

    /// Adds a key's slot, and returns false if the key has one already.
    fn link(&self, user: &KeyUse, slot: &Slot<T>) -> Result<bool, Error> {
        let key = user.key();
        let mut shard = self.shard(key);
        if shard.contains_key(&key.text) {
            return Ok(false);
        }
        if user.create_state().is_err() {
            drop(shard);
            let error = Error::Full { max_keys: self.settings.map.max_keys };
            self.full.show(key, "is rejected", &error.to_string());
            return Err(error);
        }
        shard.insert(Arc::clone(&key.text), Arc::clone(slot));
        Ok(true)
    }

    fn unlink(&self, user: &KeyUse) {
        let mut shard = self.shard(user.key());
        shard.remove(&user.key().text);
        user.clear_state();
        user.note_alarm(None);
    }

    const fn has_alarms(&self) -> bool {
        self.settings.alarm_of.is_some() || self.settings.remember_for.is_some()
    }

    fn warn_of_move(&self, warning: &Warning, key: &NamedKey, effect: &str, cause: &str) {
        if self.settings.map.update_check != UpdateCheck::Store {
            warning.show(key, effect, cause);
        }
    }

    fn slot(&self, key: &NamedKey) -> Option<Slot<T>> {
        self.shard(key).get(&key.text).cloned()
    }

    fn shard(&self, key: &NamedKey) -> MutexGuard<'_, Shard<T>> {
        // The low bits, because the keys of a slice share their high ones.
        lock(&self.shards[key.hash.0 as usize % SHARDS])
    }
}

#[tonic::async_trait]
impl<T: Value> Application for Values<T> {
    async fn export(&self, key: &NamedKey) -> Result<Export<Bytes>, ExportError> {
        Ok(self.encode(key).await?.map_or(Export::Empty, |it| Export::State(it.bytes)))
    }

    async fn export_if_changed(
        &self,
        key: &NamedKey,
        _: Option<StateDigest>,
    ) -> Result<Option<HashedState>, ExportError> {
        let Some(Encoded { bytes, alarm, is_alarm_known }) = self.encode(key).await? else {
            return Ok(Some(HashedState::new(Bytes::new(), None)));
        };
        Ok(Some(HashedState { is_alarm_known, ..HashedState::new(bytes, alarm) }))
    }

    fn reads_alarm_of(&self, _: &NamedKey) -> bool {
        self.settings.alarm_of.is_some()
    }

    fn imported_alarm(&self, key: &NamedKey) -> Option<WallTime> {
        let slot = self.slot(key).filter(|_| self.has_alarms())?;
        // If the function panics, the alarm has to fail, so that somebody notices.
        alarm_of(self.settings.alarm_of, lock(&slot).as_ref()?).unwrap_or(Some(WallTime::ZERO))
    }

    async fn import(&self, key: &NamedKey, state: Bytes, _: Ownership) -> Result<(), ImportError> {
        // No value is empty as CBOR, so a store uses that for a key without one.
        if state.is_empty() {
            let deleted = self.shard(key).remove(&key.text);
            discard(deleted);
            return Ok(());
        }
        let needs_backup = self.settings.map.update_check == UpdateCheck::Backup;
        let value = SlotValue::decode(self.settings.codec, &state, needs_backup)
            .inspect_err(|why| {
                self.warn_of_move(&self.failed_imports, key, "cannot move here", why);
            })
            .map_err(ImportError::Refused)?;
        let replaced = self.shard(key).insert(Arc::clone(&key.text), new_slot(value));
        discard(replaced);
        Ok(())
    }

    async fn evict(&self, _: UnloadReason, keys: &[NamedKey]) -> Result<Vec<NamedKey>, String> {
        for key in keys.iter().filter(|key| key.kind == self.settings.kind) {
            let evicted = self.shard(key).remove(&key.text);
            discard(evicted);
        }
        Ok(Vec::new())
    }
}

fn alarm_of<T: Value>(time_of: AlarmOf<T>, held: &SlotValue<T>) -> Result<Option<WallTime>, Error> {
    let Some(value) = held.value()? else { return Ok(held.requests.all_forgotten_at()) };
    let Some(time_of) = time_of else { return Ok(None) };
    Ok(catch_panic(|| time_of(value)).ok_or(Error::Panicked)?.map(alarm_time))
}

fn new_slot<T>(value: SlotValue<T>) -> Slot<T> {
    Arc::new(Mutex::new(Some(value)))
}

/// A warning that shows even without a log. Its cause may affect every key, so it shows only when
/// its count has grown tenfold.
#[derive(Default)]
struct Warning(AtomicU64);

impl Warning {
    fn show(&self, key: &NamedKey, effect: &str, cause: &str) {
        let count = self.0.fetch_add(1, Ordering::Relaxed) + 1;
        if count == 10_u64.pow(count.ilog10()) {
            // The key's text may be a secret, such as a session's cookie.
            let hash = key.hash;
            warn_or_print(&format!("key {hash} {effect}, because {cause} ({count} so far)"));
        }
    }
}

const ALARM_PANICKED: &str = "the function for the time of its alarm has panicked";
