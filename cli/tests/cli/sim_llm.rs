//! `mandoline sim llm`: the three formats, the comparison of the policies, and the errors for
//! invalid input.

use std::fs;
use std::process::Output;

use mandoline_tests::command::{assert_success, run, text};
use serde_json::{Value, json};

fn simulate(trace: impl AsRef<[u8]>, args: &[&str]) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("trace");
    fs::write(&path, trace).unwrap();
    run(&[&["sim", "llm", path.to_str().unwrap()], args].concat())
}

fn results(trace: impl AsRef<[u8]>, args: &[&str]) -> Value {
    let output = simulate(trace, &[args, &["--json"]].concat());
    assert_success(&output);
    serde_json::from_slice(&output.stdout).unwrap()
}

fn outcome<'a>(results: &'a Value, policy: &str, routers: u32) -> &'a Value {
    let mut outcomes = results["policies"].as_array().unwrap().iter();
    outcomes.find(|it| it["policy"] == policy && it["routers"] == routers).unwrap()
}

/// Returns a trace of Mooncake: 101 sessions of six turns. Each turn adds a block to the prompt.
fn conversations() -> String {
    let line = |n: u64| {
        let ids: Vec<u64> = (0..8 + n / 101).map(|block| n % 101 * 100 + block).collect();
        let row = json!({"timestamp": n * 300, "input_length": ids.len() * 512, "output_length": 100, "hash_ids": ids});
        format!("{row}\n")
    };
    (0..606).map(line).collect()
}

const BURST_GPT: &str = "\
Timestamp,Session ID,Elapsed time,Model,Request tokens,Response tokens,Total tokens,Log Type
19440110.0,a,4,GPT-4,40,10,50,Conversation log
19440111.0,,4,GPT-4,30,10,40,API log
19440112.0,,0,GPT-4,500,0,500,API log
19440113.0,,4,GPT-4,30,10,40,API log
19440170.0,a,4,GPT-4,100,10,110,Conversation log
";

const BAILIAN: &str = r#"
{"chat_id": 1, "parent_chat_id": -1, "timestamp": 0.5, "input_length": 32, "output_length": 9, "type": "text", "turn": 1, "hash_ids": [1, 2]}
{"chat_id": 4, "parent_chat_id": 3, "timestamp": 60.5, "input_length": 64, "output_length": 9, "type": "text", "turn": 3, "hash_ids": [1, 2, 3, 4]}
{"chat_id": 2, "parent_chat_id": -1, "timestamp": 1.0, "input_length": 16, "output_length": 9, "type": "text", "turn": 1, "hash_ids": [2]}
{"chat_id": 3, "parent_chat_id": 1, "timestamp": 2.0, "input_length": 48, "output_length": 9, "type": "text", "turn": 2, "hash_ids": [1, 2, 3]}
"#;

const MOONCAKE: &str = r#"
{"timestamp": 0, "input_length": 1024, "output_length": 9, "hash_ids": [0, 1]}
{"timestamp": 9, "input_length": 1024, "output_length": 9, "hash_ids": [0, 2]}
{"timestamp": 9, "input_length": 512, "output_length": 9, "hash_ids": [7]}
{"timestamp": 60000, "input_length": 1536, "output_length": 9, "hash_ids": [0, 1, 3]}
"#;

#[test]
fn each_format_has_its_sessions_times_and_prefixes() {
    for (trace, format, sessions, hits) in [
        (MOONCAKE, "Mooncake", 3, 1_536.0 / 4_096.0),
        (BAILIAN, "Qwen-Bailian", 2, 80.0 / 160.0),
        (BURST_GPT, "BurstGPT", 3, 32.0 / 200.0),
    ] {
        let found = results(trace, &["--servers", "1"]);
        let read = json!([found["format"], found["requests"], found["sessions"], found["seconds"]]);
        assert_eq!(read, json!([format, 4, sessions, 60.0]));
        assert_eq!(outcome(&found, "mandoline", 1)["hits"], hits, "{format}");
    }
}

#[test]
fn sessions_behind_a_long_system_prompt_are_told_apart_by_their_ids() {
    let trace = |field: &str| {
        let line = |n: u64| {
            let row = json!({"timestamp": n, field: n / 4, "input_length": 1536, "output_length": 9, "hash_ids": [0, 1, n]});
            format!("{row}\n")
        };
        results((0..200).map(line).collect::<String>(), &["--policy", "ring"])
    };
    let named = trace("session_id");
    let unnamed = trace("other");
    assert_eq!((&named["sessions"], &named["warnings"]), (&json!(50), &json!([])));
    assert!(unnamed["warnings"].to_string().contains("one session has 200"), "{unnamed}");
}

#[test]
fn untidy_files_give_the_same_results() {
    let reversed = |line: &str| line.rsplit(',').collect::<Vec<_>>().join(",") + "\n";
    let quoted = |line: &str| format!("\"{}\"\n", line.replace(',', "\",\"").replace('-', ","));
    let mut variants = vec![
        (BURST_GPT, BURST_GPT.replace("API log", "\"API\n\n\"\"a\"\",\n# log\"").into_bytes()),
        (BURST_GPT, BURST_GPT.replace("API log", "a 5\" disk").into_bytes()),
        (BURST_GPT, BURST_GPT.replace(',', ";").replace(".0", ",000").into_bytes()),
        (BURST_GPT, BURST_GPT.replace(',', "\t").replace('.', ",").into_bytes()),
        (MOONCAKE, MOONCAKE.replace("[0, 1", "[0.0, 1.0").into_bytes()),
        (BURST_GPT, BURST_GPT.lines().map(reversed).collect::<String>().into_bytes()),
        (BURST_GPT, BURST_GPT.lines().map(quoted).collect::<String>().into_bytes()),
        (BURST_GPT, BURST_GPT.replace('\n', "\n,,,,,,,\n").replace(',', ";").into_bytes()),
    ];
    for clean in [BURST_GPT, BAILIAN] {
        let windows = format!("\u{feff}{}", clean.replace('\n', "\r\n\r\n"));
        variants.push((clean, windows.encode_utf16().flat_map(u16::to_le_bytes).collect()));
        variants.push((clean, windows.into_bytes()));
        variants.push((clean, clean.replace('\n', "\r").into_bytes()));
    }
    for (clean, untidy) in variants {
        assert_eq!(results(&untidy, &[]), results(clean, &[]), "{}", text(&untidy));
    }
}

#[test]
fn more_routers_cost_a_table_its_hits_and_mandoline_none() {
    let found = results(conversations(), &[]);
    let hits = |policy, routers| outcome(&found, policy, routers)["hits"].as_f64().unwrap();
    let all = hits("ring", 1);
    for (policy, routers) in [("cache-aware", 1), ("mandoline", 1), ("mandoline", 5)] {
        assert!(hits(policy, routers) > all - 0.03, "{policy}, {routers}: {found}");
    }
    assert!(hits("cache-aware", 5) < all - 0.2 && hits("round-robin", 1) < all - 0.2, "{found}");
}

#[test]
fn the_seed_decides_the_heavy_sessions_and_all_else() {
    let heavy = |seed| results(conversations(), &["--heavy", "--routers", "2", "--seed", seed]);
    let first = heavy("1");
    assert_eq!(first["requests"], 606 + 6 * 49);
    assert_eq!(first, heavy("1"));
    assert_ne!(first, heavy("2"));
}

#[test]
fn the_spec_decides_whether_requests_spill() {
    let dir = tempfile::tempdir().unwrap();
    let spec = dir.path().join("job.yaml");
    fs::write(&spec, "name: chat\n").unwrap();
    let spilled = |more: &[&str]| {
        let args = [&["--policy", "mandoline", "--routers", "1", "--prefill-rate", "2000"], more];
        results(conversations(), &args.concat())["policies"][0]["spilled"].as_f64().unwrap()
    };
    assert!(spilled(&[]) > 0.0);
    assert_eq!(spilled(&["--spec", spec.to_str().unwrap()]), 0.0);
}

#[test]
fn turns_of_bailian_find_their_session_in_any_order_and_may_be_long() {
    let turn = |&(id, parent): &(u64, i64)| {
        let blocks: Vec<u64> = (10_000_000..10_008_000).collect();
        let row = json!({
            "chat_id": id, "parent_chat_id": parent, "timestamp": 0,
            "input_length": 128_000, "output_length": 9, "hash_ids": blocks,
        });
        format!("{row}\n")
    };
    for turns in [[(1, -1), (2, 1), (3, 2)], [(3, 2), (2, 1), (1, -1)], [(1, 3), (2, 1), (3, 2)]] {
        let trace = turns.each_ref().map(turn).concat();
        assert_eq!(results(&trace, &["--servers", "1"])["sessions"], 1, "{turns:?}");
    }
}

#[test]
fn the_text_has_advice_and_warnings() {
    let years_apart = "Timestamp,Request tokens,Response tokens\n0,9,9\n9000000000,9,9\n";
    let busy_then_quiet = "Timestamp,Request tokens,Response tokens\n0,9000000,9\n86400,9,9\n";
    let cases: [(&str, &[&str], &str); 6] = [
        (&conversations(), &[], "\nSession routing saves work here: "),
        (&conversations(), &["--cache-tokens", "1"], "\nSession routing saves little work here: "),
        (&conversations(), &["--prefill-rate", "100"], "overloaded with every policy"),
        (busy_then_quiet, &["--servers", "1"], "overloaded with every policy"),
        (BURST_GPT, &[], "Beware: 1 failed request(s)"),
        (years_apart, &[], "Beware: no session has a second request"),
    ];
    for (trace, args, expected) in cases {
        let printed = text(&simulate(trace, &[args, &["--routers", "1"]].concat()).stdout);
        assert!(
            printed.contains(expected) && printed.contains("\ncache-aware "),
            "{expected}: {printed}"
        );
    }
}

#[test]
fn bad_input_is_refused_with_its_line() {
    let check = |trace: &str, args: &[&str], expected: &str| {
        let output = simulate(trace, args);
        let printed = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{expected}: {printed}");
        assert!(printed.contains(expected) && output.stdout.is_empty(), "{expected}: {printed}");
    };
    for (trace, expected) in [
        (String::new(), "trace: the file has no successful request"),
        ("0 key\n".to_owned(), ":1: this is neither JSON nor a header with the column `Timestamp`"),
        (MOONCAKE.replace("[7]}", "[7"), ":4: EOF while parsing a list at column"),
        (MOONCAKE.replace("hash_ids", "ids"), ":2: missing field `hash_ids`"),
        (MOONCAKE.replace("1536", "15360"), ":5: 3 hash_ids do not fit 15360 tokens"),
        (MOONCAKE.replace("60000", "-1"), ":5: the timestamp is not valid"),
        (MOONCAKE.replace("[7]", &format!("{:?}", [7; 400_000])), ":4: the line is longer than"),
        (BAILIAN.replace("64", "2048"), ":3: 4 hash_ids do not fit 2048 tokens"),
        (format!("{BAILIAN}{MOONCAKE}"), ":7: chat_id is missing"),
        (MOONCAKE.replace("[7]", "[7.5]"), ":4: `hash_ids` is not valid"),
        (BURST_GPT.replace("19440111.0", "#VALUE!"), ":3: the timestamp is not valid"),
        (BURST_GPT.replace(",100,", ",1e99,"), ":6: `Request tokens` is not valid"),
        (BURST_GPT.replace("500,0", "500,none"), ":4: `Response tokens` is not valid"),
        (BURST_GPT.replace(",100,", ",\"1,000\","), ":6: `Request tokens` is not valid"),
        (BURST_GPT.replace(",500,0", ",\"500,0"), ":4: a quote is opened here and never closed"),
        (format!("[{MOONCAKE}]"), ":1: the file is a JSON array"),
        (BURST_GPT.replace(",API log", ""), ":3: the row has 7 columns: give 8"),
    ] {
        check(&trace, &[], expected);
    }
    check(MOONCAKE, &["--routers", "1,0"], "0 is not in 1..=100");
    check(MOONCAKE, &["--policy", "best"], "give one of round-robin, ring");
    check(MOONCAKE, &["--spec", "no/such.yaml"], "no/such.yaml");
    let longest =
        "Timestamp,Session ID,Request tokens,Response tokens\n0,a,9000000,1\n1,a,9000000,1";
    check(longest, &["--heavy"], "with --heavy, the trace has more than");
}
