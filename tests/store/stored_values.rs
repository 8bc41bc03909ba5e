//! Today's `Keyed<T>` reads the values that faca4e13 has saved in `keyed.sqlite`. That version
//! wrote them with the types and values of this file, so neither may change.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use std::net::IpAddr;
use std::time::Duration;

use mandoline::Slice;
use mandoline::keyed::{Keyed, Value};
use mandoline::testing::TestService;
use mandoline_store::Database;
use mandoline_tests::paths::{path_in, repository_path};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::kit::{add_task, get};

/// The value of a service that uses most of what serde offers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cart {
    owner_name: String,
    items: Vec<Item>,
    coupon: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    #[serde(skip)]
    cached_total: u64,
    step: Step,
    events: Vec<Event>,
    payments: Vec<Payment>,
    references: Vec<Reference>,
    stock_by_id: BTreeMap<u32, (i8, bool)>,
    tags: HashSet<String>,
    picture: Vec<u8>,
    lifetime: Duration,
    client: Option<IpAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Item {
    id: ItemId,
    price: f64,
    parts: Vec<Self>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct ItemId(u64);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Step {
    #[default]
    Open,
    Held(String),
    Split(u8, u8),
    Paid {
        cents: i64,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Event {
    Opened,
    Added { id: u64 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "by", content = "details")]
enum Payment {
    Cash,
    Card(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Reference {
    Number(u64),
    Name(String),
}

/// serde writes a struct with a flattened field as a map of unknown length.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Profile {
    name: String,
    #[serde(flatten)]
    scores: HashMap<String, i32>,
}

type Numbers = (i64, u128, i128, f32, f64, char, ());

fn counts() -> Vec<(&'static str, u64)> {
    vec![("ann", 3), ("小明", u64::MAX)]
}

fn texts() -> Vec<(&'static str, String)> {
    vec![("short", "Ω\0\"".to_owned()), ("long", "line\n".repeat(1_000))]
}

fn numbers() -> Vec<(&'static str, Numbers)> {
    vec![
        ("small", (-1, 1, -1, 1.5, 2.0, 'a', ())),
        ("large", (i64::MIN, u128::MAX, i128::MIN, f32::INFINITY, 0.1, '🦀', ())),
    ]
}

fn steps() -> Vec<(&'static str, Step)> {
    vec![
        ("held", Step::Held("by hand".to_owned())),
        ("split", Step::Split(1, 2)),
        ("paid", Step::Paid { cents: -250 }),
    ]
}

fn carts() -> Vec<(&'static str, Cart)> {
    let part = Item { id: ItemId(2), price: 0.5, parts: Vec::new() };
    let full = Cart {
        owner_name: "Ann".to_owned(),
        items: vec![Item { id: ItemId(1), price: 19.99, parts: vec![part] }],
        coupon: Some("spring".to_owned()),
        notes: vec!["ring twice".to_owned()],
        cached_total: 0,
        step: Step::Paid { cents: 2_049 },
        events: vec![Event::Opened, Event::Added { id: 1 }],
        payments: vec![Payment::Cash, Payment::Card("1234".to_owned())],
        references: vec![Reference::Number(7), Reference::Name("seven".to_owned())],
        stock_by_id: [(1, (-3, true)), (70_000, (4, false))].into(),
        tags: ["gift", "fragile", "heavy", "urgent"].map(str::to_owned).into(),
        picture: (0..=u8::MAX).collect(),
        lifetime: Duration::from_millis(1_500),
        client: Some([192, 0, 2, 1].into()),
    };
    vec![("ann", full), ("bob", Cart { owner_name: "Bob".to_owned(), ..Cart::default() })]
}

fn profiles() -> Vec<(&'static str, Profile)> {
    let scores = [("chess", 1_200), ("go", -5), ("skat", 0)];
    let scores = scores.map(|(game, score)| (game.to_owned(), score)).into();
    vec![("ann", Profile { name: "Ann".to_owned(), scores })]
}

fn documents() -> Vec<(&'static str, serde_json::Value)> {
    vec![("nested", json!({ "a": [1, -2, 2.5, null, true], "b": { "c": "", "d": {} } }))]
}

/// Reads the values of a job from a copy of the store, and passes each through an update. The next
/// owner has to find the same values.
async fn check<T: Value + Clone + Debug + PartialEq>(job: &str, values: Vec<(&str, T)>) {
    let folder = tempfile::tempdir().unwrap();
    let file = path_in(folder.path(), "store");
    std::fs::copy(repository_path("tests/stored/faca4e13/keyed.sqlite"), &file).unwrap();
    let database = Database::open(&format!("sqlite:{file}")).await.unwrap();
    let service = TestService::builder(job).exclusive().start().await.unwrap();

    // The writer was the first task of a test service, too. A reader needs a higher fencing token.
    let _idle: Keyed<T> = add_task(&service, "idle", &database).await;
    for (last, next) in [("idle", "first"), ("first", "second")] {
        service.kill(last).await.unwrap();
        let map: Keyed<T> = add_task(&service, next, &database).await;
        service.set_and_freeze([(Slice::FULL, next)]).await.unwrap();
        for (key, value) in &values {
            assert_eq!(get(&map, key).await.as_ref(), Ok(value), "{job}: {key} at {next}");
            let entry = map.entry(key).await.unwrap();
            assert_eq!(entry.update(|it| it.clone_from(value)).await, Ok(()), "{job}: {key}");
        }
    }
}

#[tokio::test]
async fn numbers_and_texts_are_read() {
    check("counts", counts()).await;
    check("texts", texts()).await;
    check("numbers", numbers()).await;
}

#[tokio::test]
async fn structs_and_enums_are_read() {
    check("steps", steps()).await;
    check("carts", carts()).await;
}

#[tokio::test]
async fn types_without_fixed_fields_are_read() {
    check("profiles", profiles()).await;
    check("documents", documents()).await;
}

#[tokio::test]
async fn a_later_type_that_has_gained_and_lost_fields_reads_them() {
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct LaterCart {
        owner_name: String,
        items: Vec<Item>,
        #[serde(default)]
        points: u32,
    }

    let later =
        |(key, Cart { owner_name, items, .. })| (key, LaterCart { owner_name, items, points: 0 });
    check("carts", carts().into_iter().map(later).collect()).await;
}
