//! Checks that a server keeps the contract of the hook, before the server gets its first key.

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use mandoline::Generation;
use mandoline::key_engine::{
    Application as _, ExportError, ImportError, NamedKey, Ownership, UnloadReason,
};
use mandoline_core::model::user_error::UserError;
use mandoline_distributor::dial::random_seed;

use crate::gate::handlers::{Handlers, PutError, UNMARKED};
use crate::gate::key_headers::MARK;
use crate::gate::state_body::StateBody;

/// Why a server gets no keys.
pub(crate) enum Unfit {
    /// A call has failed, as it may while the server starts. The gate tries again.
    NotYet(String),
    /// The server would lose or expose state, and only a change to the server can mend that.
    Refused(UserError),
}

impl From<String> for Unfit {
    fn from(why: String) -> Self {
        Self::NotYet(why)
    }
}

/// Checks that only the gate can use the hook. The gate keeps callers from the hook's path, but
/// cannot know every way in which a server finds a path.
pub(super) async fn check_marker(handlers: &Handlers, carries: bool) -> Result<(), Unfit> {
    let hook = &handlers.hook;
    let key = made_up_key();
    let mut open = Vec::new();
    let methods = [Method::POST, Method::GET, Method::PUT];
    for method in methods.iter().filter(|it| carries || **it == Method::POST) {
        if hook.accepts_strangers(method, &key.text).await? {
            open.push(method.as_str());
        }
    }
    let alarm = hook.alarm_request(&key.text);
    if handlers.has_alarms() && hook.accepts_unmarked(alarm, Bytes::new()).await? {
        open.push("alarms");
    }
    if open.is_empty() {
        return Ok(());
    }
    let (path, methods) = (&hook.path, open.join(" and "));
    let error = UserError::new(format!("the hook {path} accepts {methods} from anyone"))
        .because("a caller who finds another path to the hook could read, evict or replace any key")
        .try_this(
            "at that path, respond with 403 unless the request has the header `mandoline-hook: 1`, as in `if (request.headers['mandoline-hook'] !== '1') return response.writeHead(403).end()`",
        );
    Err(Unfit::Refused(error))
}

/// Returns true if the hook has the three handlers, and false if it only takes POST. The gate does
/// not guess, because a wrong guess of the latter would evict state that nobody has saved.
pub(super) async fn has_handlers(handlers: &Handlers) -> Result<bool, Unfit> {
    let outcome = match get(handlers, &made_up_key()).await.map(|response| response.status()) {
        Ok(StatusCode::NO_CONTENT) => return Ok(true),
        Ok(StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED) => return Ok(false),
        Ok(status) => handlers.failure("GET", &format!("got {status}")),
        Err(why) => why,
    };
    let error = UserError::new("the gate cannot tell who saves the server's state")
        .because(outcome)
        .try_this("if the server saves its own state, give the gate `--state own`, or write `state: own` in its service file. If it has the handlers GET and PUT, respond with 204 for an unknown key");
    Err(Unfit::Refused(error))
}

/// Takes a key that the server cannot have through all three handlers.
pub(super) async fn check_handlers(handlers: &Handlers) -> Result<(), Unfit> {
    let key = made_up_key();

    // A server without the handler may answer any path with 200.
    let unknown = get(handlers, &key).await?;
    if unknown.status() == StatusCode::OK {
        let how = "returns state for a key that the server cannot have: respond with 204 for an unknown key";
        return Err(handlers.failure("GET", how).into());
    }
    handlers.note_unknown_key(unknown.headers());
    handlers.read_export(unknown).map_err(|error| error.to_string())?;

    let begun = check_new_key(handlers, &key).await;
    let evicted = handlers.evict(UnloadReason::Lost, std::slice::from_ref(&key)).await;
    begun?;
    evicted?;
    if get(handlers, &key).await?.headers().get(MARK).is_some_and(|mark| !mark.is_empty()) {
        let how = "returns a mandoline-mark for a key that POST has evicted: evict the mark together with the key's state";
        return Err(handlers.failure("GET", how).into());
    }
    Ok(())
}

/// Lets the server read a key's state under a key that nobody uses, and evicts that copy again.
pub(super) async fn try_import(handlers: &Handlers, state: Bytes) -> Result<(), ImportError> {
    let key = made_up_key();
    let imported = handlers.import(&key, state, NO_OWNERSHIP).await;
    if !matches!(imported, Err(ImportError::Unanswered(_))) {
        // A hook that fails here raises its own alarm.
        drop(handlers.evict(UnloadReason::Lost, &[key]).await);
    }
    imported
}

fn made_up_key() -> NamedKey {
    let text = format!("mandoline-probe-{:016x}", random_seed());
    NamedKey::new(&text)
}

async fn get(handlers: &Handlers, key: &NamedKey) -> Result<Response<StateBody>, String> {
    handlers.get(&key.text, None).await.map_err(|error| error.to_string())
}

async fn check_new_key(handlers: &Handlers, key: &NamedKey) -> Result<(), Unfit> {
    match handlers.put(key, Bytes::new(), NO_OWNERSHIP).await {
        Ok(_) => {}
        Err(PutError::Failed(why)) => {
            return Err(format!("{why}. A PUT with an empty body begins a new key").into());
        }
        Err(PutError::Unmarked) => {
            let error = UserError::new(handlers.failure("PUT", UNMARKED))
                .because("without the mark, the gate cannot tell whether a write has changed the copy of a key that it saves or carries")
                .try_this(MARK_ADVICE);
            return Err(Unfit::Refused(error));
        }
    }

    match handlers.export(key).await {
        Ok(_) => Ok(()),
        Err(ExportError::Forgotten(_)) => {
            let how = "does not return the header mandoline-mark of the key's PUT: keep it with the key's state, and percent-decode the key in the query, as docs/hook.md shows";
            Err(handlers.failure("GET", how).into())
        }
        Err(error) => Err(error.to_string().into()),
    }
}

const NO_OWNERSHIP: Ownership = Ownership { since: Generation::ZERO, token: Generation::ZERO };
const MARK_ADVICE: &str = "keep the PUT's mark with the key's state: `entry.mark = request.headers['mandoline-mark']`. \
Then add `response.setHeader('mandoline-mark', entry.mark)` to the PUT, to the hook's GET, and to each write and WebSocket upgrade of that key. \
If you have copied keys.ts or keys.py, replace it by the package mandoline-keys, as docs/keep-state.md shows";
