//! Large states are saved as a base and a patch, and come back whole or not at all.

use mandoline::SliceKey;
use mandoline::key_engine::{Row, STATE_MAX_BYTES, Store as _};
use mandoline_store::{Database, Error};

use crate::kit::{Place, bound, job, stamp, with_both_databases};
use crate::statements::row;

with_both_databases!(
    a_small_change_writes_a_small_patch_until_a_new_base_is_due,
    any_sequence_of_sizes_is_read_back,
    a_row_without_the_known_base_gets_the_whole_state,
    a_damaged_row_is_an_error_for_its_key_alone_and_can_be_deleted,
);

const PATCH_BYTES: &str =
    "SELECT coalesce(length(patch), 0) FROM mandoline_state WHERE key = CAST('key' AS bytea)";

/// Returns a text that begins with its number of lines, and can be compressed to about half.
pub(crate) fn chat(lines: u64) -> String {
    let line = |number: u64| format!("message {}\n", SliceKey::of(&number.to_be_bytes()));
    format!("{lines}\n") + &(0..lines).map(line).collect::<String>()
}

pub(crate) fn patch_bytes(place: &Place) -> u32 {
    let kind = if matches!(place, Place::File(_)) { "BLOB" } else { "bytea" };
    place.number(&PATCH_BYTES.replace("bytea", kind))
}

/// A task that has claimed `key`, and a second process that reads it.
struct Owner {
    database: Database,
    reader: Database,
    count: u64,
}

impl Owner {
    async fn new(place: &Place) -> Self {
        let database = bound(&place.url()).await;
        database.claim(&job(), b"key", stamp(1, 1)).await.unwrap();
        Self { database, reader: bound(&place.url()).await, count: 1 }
    }

    async fn save(&mut self, state: &str) {
        self.count += 1;
        let saved = row(stamp(1, self.count), state);
        assert_eq!(self.database.save(&job(), b"key", saved.clone()).await, Ok(true));
        assert!(self.load().await == Ok(Some(saved)), "save {} reads differently", self.count);
    }

    async fn load(&self) -> Result<Option<Row>, String> {
        self.reader.claim(&job(), b"key", stamp(1, self.count)).await
    }
}

async fn a_small_change_writes_a_small_patch_until_a_new_base_is_due(place: &Place) {
    let mut owner = Owner::new(place).await;
    owner.save(&chat(40_000)).await;
    assert!(place.number("SELECT length(state) FROM mandoline_state") < 500_000);
    owner.save(&chat(40_001)).await;
    assert!((1..1_000).contains(&patch_bytes(place)), "{}", patch_bytes(place));

    // A late patch is refused like any other save.
    let late = row(stamp(1, 2), &chat(40_002));
    assert_eq!(owner.database.save(&job(), b"key", late).await, Ok(false));

    let mut has_patch = Vec::new();
    for round in 1..=6 {
        owner.save(&chat(40_000 + round * 5_000)).await;
        has_patch.push(patch_bytes(place) > 0);
    }
    assert_eq!(has_patch, [true, true, true, false, true, true]);
    assert!(owner.reader.sample(&job(), 1).await == Ok(vec![chat(70_000).into_bytes()]));
}

async fn any_sequence_of_sizes_is_read_back(place: &Place) {
    let mut owner = Owner::new(place).await;
    let largest = "x".repeat(STATE_MAX_BYTES);
    let states = [
        chat(999),
        chat(1_000),
        chat(3),
        chat(1_001),
        String::new(),
        chat(1_002),
        largest,
        chat(400),
    ];
    for state in states {
        owner.save(&state).await;
    }
}

async fn a_row_without_the_known_base_gets_the_whole_state(place: &Place) {
    let mut owner = Owner::new(place).await;
    owner.save(&chat(1_000)).await;
    place.run("CREATE TABLE replica AS SELECT * FROM mandoline_state");
    owner.save(&chat(9_000)).await;
    assert_eq!(patch_bytes(place), 0);

    // A failover brings an older base back.
    place.run("UPDATE mandoline_state SET (version, state, base) = (SELECT version, state, base FROM replica)");
    owner.save(&chat(9_001)).await;
    assert_eq!(patch_bytes(place), 0);
    owner.save(&chat(9_002)).await;
    assert_ne!(patch_bytes(place), 0);
}

async fn a_damaged_row_is_an_error_for_its_key_alone_and_can_be_deleted(place: &Place) {
    let mut owner = Owner::new(place).await;
    for lines in [1_000, 1_001] {
        owner.save(&chat(lines)).await;
    }
    place.run("CREATE TABLE older AS SELECT * FROM mandoline_state");
    owner.save(&chat(1_002)).await;
    place.run("CREATE TABLE intact AS SELECT * FROM mandoline_state");

    let flip = |column: &str, at: u32| match place {
        Place::File(_) => format!(
            "{column} = unhex(hex(substr({column}, 1, {at})) || iif(substr({column}, {at} + 1, 1) = x'00', '01', '00') || hex(substr({column}, {at} + 2)))"
        ),
        Place::Server(_) => {
            format!("{column} = set_byte({column}, {at}, get_byte({column}, {at}) # 1)")
        }
    };
    let damaged = Error::DamagedRow(job(), SliceKey::of(b"key"));
    for damage in [
        &flip("state", 4_000),
        &flip("patch", 55),
        &flip("base", 23),
        "patch = substr(patch, 1, length(patch) - 1)",
        "patch = (SELECT patch FROM older)",
        "patch = NULL",
        "base = NULL",
        "state = substr(state, 1, 0)",
    ] {
        place.run("UPDATE mandoline_state SET (state, base, patch) = (SELECT state, base, patch FROM intact) WHERE version = (SELECT version FROM intact)");
        place.run(&format!(
            "UPDATE mandoline_state SET {damage} WHERE version = (SELECT version FROM intact)"
        ));
        let job = job();
        let (load, other) =
            tokio::join!(owner.load(), owner.reader.claim(&job, b"other", stamp(1, 1)));
        assert_eq!(load.err(), Some(damaged.to_string()), "{damage}");
        assert!(other.is_ok() && owner.reader.state(&job, "key").await == Err(damaged.clone()));
    }

    owner.reader.request_change(&job(), "key", b"").await.unwrap();
    owner.reader.carry_out(&job(), b"key", stamp(1, owner.count), None).await.unwrap();
    assert_eq!(owner.load().await, Ok(Some(row(stamp(1, owner.count), ""))));
    owner.save(&chat(1_003)).await;
}
