//! Values that another version of the program has written. JSON stands for that version's type.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::kit::{assert_drain_loses, get, pair, service, set};
use crate::keyed::Value;
use crate::keyed::codec::Codec;
use crate::keyed::fields::UnknownFields;

const STRICT: Codec = Codec { may_drop_fields: false };

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Wallet {
    #[serde(alias = "money")]
    balance: u64,
    #[serde(alias = "purchases", skip_serializing_if = "Vec::is_empty")]
    items: Vec<Item>,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    #[serde(skip)]
    cache: u64,
    #[serde(skip_serializing)]
    retired: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Item {
    #[serde(alias = "title")]
    name: String,
}

#[derive(Default, Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    wallet: Wallet,
}

#[derive(Default, Serialize, Deserialize)]
struct Newtype(Wallet);

#[derive(Default, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Event {
    #[default]
    Opened,
    Bid {
        by: String,
        note: String,
    },
    Left {
        by: String,
    },
}

#[derive(Default, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Wallet(Wallet),
    #[default]
    Nothing,
}

/// Reads a value as `T`, changes it, and returns what the other version then reads.
fn pass<T: Value>(codec: Codec, bytes: &[u8], change: fn(&mut T)) -> Result<Json, String> {
    let (mut value, unknown) = codec.decode::<T>(bytes)?;
    change(&mut value);
    // Version 0.1.1 reads like this.
    Ok(ciborium::from_reader(&*codec.encode(&value, &unknown).unwrap()).unwrap())
}

fn written(value: &Json) -> Box<[u8]> {
    STRICT.encode(value, &UnknownFields::default()).unwrap()
}

#[track_caller]
fn check<T: Value>(stored: &Json, expected: &Json) {
    assert_eq!(pass::<T>(STRICT, &written(stored), |_| ()).as_ref(), Ok(expected));
}

#[track_caller]
fn check_is_refused<T: Value>(stored: &Json, field: &str) {
    let error = pass::<T>(STRICT, &written(stored), |_| ()).unwrap_err();
    assert!(error.contains(&format!("field `{field}` would be lost")), "{error}");
    pass::<T>(Codec { may_drop_fields: true }, &written(stored), |_| ()).unwrap();
}

#[test]
fn unknown_fields_of_the_outermost_struct_are_written_back() {
    let stored = json!({"balance": 1, "bonus": {"left": [1.5, null]}, "cache": 7, "zero": null});
    check::<Wallet>(&stored, &stored);
    check::<Flat>(&stored, &stored);
    check::<Newtype>(&stored, &stored);
}

#[test]
fn known_fields_may_change_their_name_or_go() {
    for (stored, expected) in [
        (json!({"money": 1}), json!({"balance": 1})),
        (json!({"balance": 1, "retired": 2, "items": [], "note": null}), json!({"balance": 1})),
        (json!({"purchases": [{"title": "a"}]}), json!({"balance": 0, "items": [{"name": "a"}]})),
    ] {
        check::<Wallet>(&stored, &expected);
        check::<Flat>(&stored, &expected);
        check::<Untagged>(&stored, &expected);
    }

    let many = |field: &str| (0..1_000).map(|n| json!({field: n.to_string()})).collect::<Json>();
    check::<Vec<Item>>(&many("title"), &many("name"));
}

#[test]
fn a_conversion_may_replace_a_large_map() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(from = "BTreeMap<String, u64>")]
    struct Total(u64);

    impl From<BTreeMap<String, u64>> for Total {
        fn from(counts: BTreeMap<String, u64>) -> Self {
            Self(counts.values().sum())
        }
    }
    let counts: BTreeMap<_, _> = (0..1_000).map(|n| (n.to_string(), 1)).collect();
    let (totals, _) = STRICT.decode::<Vec<Total>>(&written(&json!([counts]))).unwrap();
    assert_eq!(totals[0].0, 1_000);
}

#[test]
fn a_field_that_an_update_has_cleared_does_not_come_back() {
    let stored = written(&json!({"balance": 1, "note": "old", "bonus": 2}));
    let cleared = pass::<Wallet>(STRICT, &stored, |wallet| wallet.note = None);
    assert_eq!(cleared, Ok(json!({"balance": 1, "bonus": 2})));
    let emptied = pass::<BTreeMap<String, Json>>(STRICT, &stored, BTreeMap::clear);
    assert_eq!(emptied, Ok(json!({})));
}

#[test]
fn a_value_that_would_lose_any_other_field_is_refused() {
    let items = json!([{"name": "a"}, {"name": "b", "price": 1}]);
    check_is_refused::<Wallet>(&json!({"items": items, "bonus": 1}), "price");
    check_is_refused::<Wallet>(&json!({"purchases": items}), "price");
    check_is_refused::<Flat>(&json!({"items": items}), "price");
    check_is_refused::<Vec<Item>>(&items, "price");
    check_is_refused::<HashMap<String, Item>>(&json!({"a": items[1]}), "price");
    check_is_refused::<Untagged>(&json!({"balance": 1, "bonus": 1}), "bonus");
    check_is_refused::<Option<Wallet>>(&json!({"balance": 1, "bonus": 1}), "bonus");
    check_is_refused::<Event>(&json!({"type": "Opened", "at": 1}), "at");
}

#[test]
fn a_field_is_missed_although_another_variant_has_one_of_its_name() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Newer {
        Bid { by: String, note: String },
        Left { by: String, note: String },
    }
    let events = vec![
        Newer::Bid { by: "ann".into(), note: "a".into() },
        Newer::Left { by: "ann".into(), note: "b".into() },
    ];
    let stored = STRICT.encode(&events, &UnknownFields::default()).unwrap();
    let error = pass::<Vec<Event>>(STRICT, &stored, |_| ()).unwrap_err();
    assert!(error.contains("`note`"), "{error}");
}

#[test]
fn the_order_of_maps_and_sets_is_no_loss() {
    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Random {
        map: HashMap<String, Item>,
        set: HashSet<u64>,
    }
    let map: BTreeMap<_, _> = (0..500).map(|n| (n.to_string(), json!({"name": "a"}))).collect();
    let stored = json!({"map": map, "set": Vec::from_iter(0..500), "bonus": 1});
    let mut result = pass::<Random>(STRICT, &written(&stored), |_| ()).unwrap();
    result["set"].as_array_mut().unwrap().sort_by_key(Json::as_u64);
    assert_eq!(result, stored);
}

#[test]
fn a_value_is_written_only_if_its_own_version_will_not_refuse_it() {
    #[derive(Serialize, Deserialize)]
    struct Derived {
        #[serde(skip_deserializing)]
        total: u64,
        #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
        hint: Option<u64>,
    }
    let encode = |hint| STRICT.encode(&[Derived { total: 999, hint }], &UnknownFields::default());
    assert!(STRICT.decode::<[Derived; 1]>(&encode(None).unwrap()).is_ok());
    assert!(encode(Some(1)).unwrap_err().contains("`hint`"));
}

#[test]
fn a_value_of_version_0_1_1_opens_even_if_a_field_was_removed_since() {
    let stored = json!({"balance": 1, "bonus": 2, "items": [{"name": "a", "price": 3}]});
    let mut bytes = Vec::new();
    ciborium::into_writer(&stored, &mut bytes).unwrap();
    let expected = json!({"balance": 1, "bonus": 2, "items": [{"name": "a"}]});
    assert_eq!(pass::<Wallet>(STRICT, &bytes, |_| ()), Ok(expected));
}

#[tokio::test]
async fn a_new_field_outlasts_a_rollback_but_not_the_removal_of_its_value() {
    let (service, newer, older) = pair::<Json, Wallet>().await;
    for key in ["ann", "bob"] {
        set(&newer, key, json!({"balance": 1, "bonus": 100})).await.unwrap();
    }
    service.drain("old").await.unwrap();
    older.entry("bob").await.unwrap().remove().await.unwrap();
    for key in ["ann", "bob"] {
        older.entry(key).await.unwrap().update(|wallet| wallet.balance += 1).await.unwrap();
    }

    let newer = service.add_keyed::<Json>("again").await.unwrap();
    service.drain("new").await.unwrap();
    assert_eq!(get(&newer, "ann").await, Ok(json!({"balance": 2, "bonus": 100})));
    assert_eq!(get(&newer, "bob").await, Ok(json!({"balance": 1})));
}

#[tokio::test]
async fn a_value_moves_to_a_version_that_drops_a_field_only_if_that_is_allowed() {
    let items = json!([{"name": "a", "price": 1}]);
    let (strict, newer, _older) = pair::<Json, Vec<Item>>().await;
    set(&newer, "ann", items.clone()).await.unwrap();
    assert_drain_loses(&strict, &newer, (1, 0), "allow_dropped_fields").await;

    let service = service().await;
    set(&service.add_keyed("old").await.unwrap(), "ann", items).await.unwrap();
    let older = service.add_keyed_with("new", |it| it.allow_dropped_fields()).await.unwrap();
    service.drain("old").await.unwrap();
    assert_eq!(get(&older, "ann").await, Ok(vec![Item { name: "a".into() }]));
}
