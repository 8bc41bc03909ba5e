//! The labels that carry a task's abilities, its secret and its exemption, on the wire and on disk.
//!
//! They are labels because an assigner of 0.1.1 stores each label, but loses a field that it does
//! not know. For the same reason they share `LABELS_MAX` places with the user's labels. Other
//! crates see only the typed fields of [`TaskInfo`].
//!
//! A label becomes a field only if the field would be written as the same text. Any other text
//! stays a label, so stored data opens whole, and is written again unchanged.

use std::collections::BTreeMap;
use std::time::Duration;

use hex::FromHex;
use mandoline_core::model::abilities::{Abilities, OnMove, PeerTransport, Stickiness, TaskState};
use mandoline_core::model::exemption::Exemption;
use mandoline_core::model::request_tls::RequestTls;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::{
    LABELS_MAX, PullKey, SecretDigest, TaskInfo, TaskInfoError, check_label_lengths,
};

type Labels = BTreeMap<String, String>;

/// Gives a task that is about to start the labels of its user. The two labels that the manual
/// documents become abilities.
///
/// # Errors
///
/// Fails if a label has a name of ours, or if the labels leave no room for all that the task has
/// or may get later. So call this when the rest of `info` is complete.
pub fn set_user_labels(info: &mut TaskInfo, mut labels: Labels) -> Result<(), TaskInfoError> {
    let abilities = &mut info.abilities;
    if take_flag(&mut labels, CLOSE_SOCKETS) && abilities.on_move == OnMove::Keep {
        abilities.on_move = OnMove::CloseSockets;
    }
    abilities.has_private_key_texts |= take_flag(&mut labels, PRIVATE_KEY_TEXTS);
    if let Some(name) = RESERVED.into_iter().find(|name| labels.contains_key(*name)) {
        return Err(TaskInfoError::ReservedLabel(name));
    }

    // A task that starts must also be able to reload, to recover, and to get pins.
    let later = TaskInfo {
        labels: Labels::new(),
        abilities: Abilities { reload: 1, has_recovered: true, ..info.abilities.clone() },
        exemption: Exemption::Quarantine,
        ..info.clone()
    };
    let own = to_labels(&later);
    let max = LABELS_MAX - own.len();
    if labels.len() > max {
        return Err(TaskInfoError::Labels { count: labels.len(), max });
    }
    check_label_lengths(&own)?;
    info.labels = labels;
    info.check()
}

/// Returns all labels of a task, as the wire has them.
pub(crate) fn to_labels(info: &TaskInfo) -> Labels {
    let mut labels = routing_labels(info);
    labels.extend(info.secret_digest.map(|digest| (SECRET.to_owned(), digest_text(&digest))));
    labels.extend(info.pull_key.map(|key| (PULL_KEY.to_owned(), pull_key_text(&key))));
    labels
}

/// Returns the labels that may matter to a caller: all but the task's proofs of identity.
pub fn routing_labels(info: &TaskInfo) -> Labels {
    let abilities = &info.abilities;
    let flags = [
        (GATE, abilities.is_gate),
        (CLOSE_SOCKETS, abilities.on_move.closes_sockets()),
        (END_STREAMS, abilities.on_move.ends_streams()),
        (PRIVATE_KEY_TEXTS, abilities.has_private_key_texts),
        (RECOVERED, abilities.has_recovered),
        (STICKY_SESSIONS, abilities.state == TaskState::Sticky(Stickiness::Sessions)),
        (STICKY_UNTIL_DRAIN, abilities.state == TaskState::Sticky(Stickiness::UntilDrain)),
        (TRANSFERS, abilities.state == TaskState::Transferred),
        (CARRY_PLAIN, abilities.state.transport() == Some(PeerTransport::Plain)),
        (CARRY_TLS, abilities.state.transport() == Some(PeerTransport::Tls)),
        (QUARANTINE, info.exemption == Exemption::Quarantine),
    ];
    let pins = match &info.exemption {
        Exemption::Pins(pins) => Some(pins_text(pins)),
        _ => None,
    };
    let values = [
        (FINISH_WITHIN, abilities.finish_within.map(|limit| limit.as_secs().to_string())),
        (STORE, abilities.state.store().map(str::to_owned)),
        (RELOAD, (abilities.reload > 0).then(|| abilities.reload.to_string())),
        (REQUEST_TLS, abilities.request_tls.as_ref().map(request_tls_text)),
        (NO_SPILL, pins),
    ];

    let flags = flags.map(|((name, value), is_set)| (name, is_set.then(|| value.to_owned())));
    let own = flags.into_iter().chain(values);
    let mut labels = info.labels.clone();
    labels.extend(own.filter_map(|(name, value)| Some((name.to_owned(), value?))));
    labels
}

/// Moves the labels of ours out of `info.labels`, into the other fields.
pub(crate) fn take_own_labels(info: &mut TaskInfo) {
    let labels = &mut info.labels;
    // This comes first, because it counts all labels.
    info.exemption = take_exemption(labels);
    info.abilities = take_abilities(labels);
    info.secret_digest = take(labels, SECRET, parse_digest, digest_text);
    info.pull_key = take(labels, PULL_KEY, parse_pull_key, pull_key_text);
}

/// Reads the abilities of a task in a response that is shown, and not converted as a whole.
pub fn abilities(info: &crate::pb::TaskInfo) -> Abilities {
    take_abilities(&mut info.labels.clone())
}

fn take_abilities(labels: &mut Labels) -> Abilities {
    let seconds = take(labels, FINISH_WITHIN, |text| text.parse().ok(), u32::to_string);
    let parse_reload = |text: &str| text.parse().ok().filter(|number| *number > 0);
    Abilities {
        is_gate: take_flag(labels, GATE),
        finish_within: seconds.map(|seconds| Duration::from_secs(seconds.into())),
        state: take_state(labels),
        on_move: take_on_move(labels),
        request_tls: take(labels, REQUEST_TLS, parse_request_tls, request_tls_text),
        has_private_key_texts: take_flag(labels, PRIVATE_KEY_TEXTS),
        reload: take(labels, RELOAD, parse_reload, u64::to_string).unwrap_or(0),
        has_recovered: take_flag(labels, RECOVERED),
    }
}

fn take_state(labels: &mut Labels) -> TaskState {
    let transport = if take_flag(labels, CARRY_PLAIN) {
        PeerTransport::Plain
    } else if take_flag(labels, CARRY_TLS) {
        PeerTransport::Tls
    } else if take_flag(labels, STICKY_SESSIONS) {
        return TaskState::Sticky(Stickiness::Sessions);
    } else if take_flag(labels, STICKY_UNTIL_DRAIN) {
        return TaskState::Sticky(Stickiness::UntilDrain);
    } else if take_flag(labels, TRANSFERS) {
        return TaskState::Transferred;
    } else {
        return TaskState::Unmanaged;
    };
    let stored = |store| TaskState::Stored { transport, store };
    labels.remove(STORE).map_or(TaskState::Carried(transport), stored)
}

fn take_on_move(labels: &mut Labels) -> OnMove {
    if !take_flag(labels, CLOSE_SOCKETS) {
        OnMove::Keep
    } else if take_flag(labels, END_STREAMS) {
        OnMove::CloseAll
    } else {
        OnMove::CloseSockets
    }
}

fn take_exemption(labels: &mut Labels) -> Exemption {
    let parse_pins = |text: &str| text.split(',').map(|range| range.parse().ok()).collect();
    if take_flag(labels, QUARANTINE) {
        Exemption::Quarantine
    } else if let Some(pins) = take(labels, NO_SPILL, parse_pins, |it: &Vec<_>| pins_text(it)) {
        Exemption::Pins(pins)
    } else if labels.len() >= LABELS_MAX {
        Exemption::NoRoom
    } else {
        Exemption::None
    }
}

/// Removes a label if it has this value, and returns whether it had.
fn take_flag(labels: &mut Labels, (name, value): Flag) -> bool {
    labels.get(name).is_some_and(|text| text == value) && labels.remove(name).is_some()
}

/// Removes a label and returns its meaning, if `write` gives the same text again.
fn take<T>(
    labels: &mut Labels,
    name: &str,
    parse: impl Fn(&str) -> Option<T>,
    write: impl Fn(&T) -> String,
) -> Option<T> {
    let text = labels.get(name)?;
    let value = parse(text).filter(|value| write(value) == *text)?;
    labels.remove(name);
    Some(value)
}

fn digest_text(SecretDigest(digest): &SecretDigest) -> String {
    format!("{digest:032x}")
}

fn parse_digest(text: &str) -> Option<SecretDigest> {
    u128::from_str_radix(text, 16).ok().map(SecretDigest)
}

fn pull_key_text(PullKey(key): &PullKey) -> String {
    hex::encode(key)
}

fn parse_pull_key(text: &str) -> Option<PullKey> {
    FromHex::from_hex(text).ok().map(PullKey)
}

fn request_tls_text(tls: &RequestTls) -> String {
    match tls {
        RequestTls::Off => "off".to_owned(),
        RequestTls::Mutual { name: None } => "mutual".to_owned(),
        RequestTls::Mutual { name: Some(name) } => format!("mutual:{name}"),
    }
}

fn parse_request_tls(text: &str) -> Option<RequestTls> {
    match text {
        "off" => Some(RequestTls::Off),
        "mutual" => Some(RequestTls::Mutual { name: None }),
        _ => Some(RequestTls::Mutual { name: Some(text.strip_prefix("mutual:")?.to_owned()) }),
    }
}

fn pins_text(pins: &[Slice]) -> String {
    pins.iter().map(Slice::to_string).collect::<Vec<_>>().join(",")
}

/// A label with a fixed value.
type Flag = (&'static str, &'static str);

// Users may set these two themselves.
const CLOSE_SOCKETS: Flag = ("mandoline-on-move", "close");
const PRIVATE_KEY_TEXTS: Flag = ("mandoline-key-texts", "private");

const GATE: Flag = ("mandoline-gate", "yes");
const END_STREAMS: Flag = ("mandoline-streams-on-move", "close");
const RECOVERED: Flag = ("mandoline-health", "recovered");
const STICKY_SESSIONS: Flag = (STICKY, "yes");
const STICKY_UNTIL_DRAIN: Flag = (STICKY, "until-drain");
const TRANSFERS: Flag = ("mandoline-transfers", "yes");
const CARRY_PLAIN: Flag = (CARRY, "plain");
const CARRY_TLS: Flag = (CARRY, "tls");
const QUARANTINE: Flag = (NO_SPILL, "quarantine");

const CARRY: &str = "mandoline-carry";
const FINISH_WITHIN: &str = "mandoline-finish-within";
const NO_SPILL: &str = "mandoline-no-spill";
const PULL_KEY: &str = "mandoline-pull-key";
const RELOAD: &str = "mandoline-reload";
const REQUEST_TLS: &str = "mandoline-request-tls";
const SECRET: &str = "mandoline-secret-digest";
const STICKY: &str = "mandoline-sticky";
const STORE: &str = "mandoline-store";

/// The names that users may not set. With one of them, a task would claim an ability that it lacks.
const RESERVED: [&str; 13] = [
    CARRY,
    END_STREAMS.0,
    FINISH_WITHIN,
    GATE.0,
    NO_SPILL,
    PULL_KEY,
    RECOVERED.0,
    RELOAD,
    REQUEST_TLS,
    SECRET,
    STICKY,
    STORE,
    TRANSFERS.0,
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb;

    fn plain_task() -> TaskInfo {
        let info = TaskInfo::new("t".parse().unwrap(), 1, "h:1".parse().unwrap());
        TaskInfo { secret_digest: Some(SecretDigest(7)), ..info }
    }

    fn gate_with_store() -> TaskInfo {
        let abilities = Abilities {
            is_gate: true,
            finish_within: Some(Duration::from_secs(300)),
            state: TaskState::Stored { transport: PeerTransport::Tls, store: "db".to_owned() },
            on_move: OnMove::CloseAll,
            has_private_key_texts: true,
            ..Abilities::default()
        };
        TaskInfo { abilities, pull_key: Some(PullKey([1; 32])), ..plain_task() }
    }

    /// Reads labels such as `a=1 b=2`, with `mandoline-` in front of each name.
    fn own_labels(text: &str) -> Labels {
        let pairs = text.split_whitespace().map(|label| label.split_once('=').unwrap());
        pairs.map(|(name, value)| (format!("mandoline-{name}"), value.to_owned())).collect()
    }

    fn user_labels(count: usize) -> Labels {
        (0..count).map(|number| (number.to_string(), String::new())).collect()
    }

    /// Reads a task with these labels, and checks that it is written with the same ones.
    fn read(labels: Labels) -> TaskInfo {
        let wire = pb::TaskInfo { labels, ..(&plain_task()).into() };
        let info = TaskInfo::try_from(wire.clone()).unwrap();
        assert_eq!(pb::TaskInfo::from(&info), wire);
        info
    }

    #[test]
    fn the_labels_of_a_gate_become_fields() {
        let labels = format!(
            "gate=yes finish-within=300 carry=tls store=db on-move=close streams-on-move=close
             key-texts=private secret-digest={:032x} pull-key={}",
            7,
            "01".repeat(32)
        );
        assert_eq!(read(own_labels(&labels)), gate_with_store());
    }

    #[test]
    fn each_value_of_ours_becomes_a_field() {
        for text in [
            "carry=plain",
            "sticky=yes",
            "sticky=until-drain",
            "transfers=yes",
            "on-move=close",
            "reload=3",
            "health=recovered",
            "request-tls=off",
            "request-tls=mutual",
            "request-tls=mutual:kv.example",
            "no-spill=quarantine",
            "no-spill=5418d0abdced061a..5418d0abdced061a,6000000000000001..6000000000000002",
        ] {
            assert_eq!(read(own_labels(text)).labels, Labels::new(), "{text}");
        }
    }

    #[test]
    fn any_other_text_stays_a_label() {
        let labels = own_labels(
            "gate=no finish-within=+5 carry=udp store=db streams-on-move=close reload=0 sticky=1
             request-tls=on no-spill=all secret-digest=AB pull-key=é",
        );
        let info = read(labels.clone());
        assert_eq!((info.labels, info.abilities), (labels, Abilities::default()));
    }

    #[test]
    fn a_stored_task_with_all_places_taken_gets_no_exemption() {
        let mut labels = user_labels(LABELS_MAX - 1);
        assert_eq!(read(labels.clone()).exemption, Exemption::None);
        labels.extend(own_labels("gate=yes"));
        assert_eq!(read(labels).exemption, Exemption::NoRoom);
    }

    #[test]
    fn a_task_that_starts_has_room_for_all_that_it_may_get() {
        for (mut info, max) in [(plain_task(), 28), (gate_with_store(), 20)] {
            let refused = set_user_labels(&mut info, user_labels(max + 1));
            assert_eq!(refused, Err(TaskInfoError::Labels { count: max + 1, max }));
            set_user_labels(&mut info, user_labels(max)).unwrap();

            info.abilities = Abilities { reload: 9, has_recovered: true, ..info.abilities };
            info.exemption = Exemption::Pins(vec![Slice::FULL]);
            assert_eq!(TaskInfo::try_from(pb::TaskInfo::from(&info)).unwrap(), info);
        }
    }

    #[test]
    fn a_user_may_set_only_the_documented_labels_of_ours() {
        let mut info = plain_task();
        set_user_labels(&mut info, own_labels("on-move=close key-texts=private")).unwrap();
        assert_eq!(info.abilities.on_move, OnMove::CloseSockets);
        assert!(info.abilities.has_private_key_texts && info.labels.is_empty());

        let refused = set_user_labels(&mut info, own_labels("carry=plain"));
        assert_eq!(refused, Err(TaskInfoError::ReservedLabel(CARRY)));
    }
}
