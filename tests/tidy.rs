//! The house rules, as tests: which crate may use which, modules in order of use, openraft in its
//! folder, and so on.
//!
//! A rule that a machine can check is not for people to remember. Each failure names the file, the
//! line and the rule.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Crates that a crate must not link, not even through another one.
const FORBIDDEN: &[(&str, &[&str])] = &[
    // Decisions have no I/O.
    ("mandoline-core", &["tokio", "mandoline-proto"]),
    ("mandoline-llm", &["tokio", "mandoline-proto"]),
    // The library that users link has no Raft, no database and no command line.
    (
        "mandoline",
        &[
            "openraft",
            "redb",
            "rusqlite",
            "tokio-postgres",
            "clap",
            "hyper-rustls",
            "mandoline-control-port",
        ],
    ),
    ("mandoline-assigner", &["mandoline"]),
    ("mandoline-proxy", &["mandoline-assigner", "mandoline-sim"]),
    (
        "mandoline-agent",
        &["mandoline-assigner", "mandoline-sim", "mandoline-proxy", "mandoline-shield"],
    ),
    // The binary that is shipped has no bench and no harness.
    ("mandoline-cli", &["mandoline-lab", "mandoline-tests"]),
    ("mandoline-picker", &["mandoline-assigner", "mandoline-sim", "mandoline-proxy"]),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the workspace is there")
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// All files below a folder with this ending, in order.
fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        let Ok(entries) = fs::read_dir(&folder) else { continue };
        for path in entries.map(|entry| entry.expect("a folder can be read").path()) {
            if path.is_dir() {
                folders.push(path);
            } else if path.to_string_lossy().ends_with(ending) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// The folders of the workspace's crates.
fn members() -> Vec<String> {
    let files = tracked_files();
    let folders = files.iter().filter_map(|file| file.strip_suffix("/Cargo.toml"));
    folders.filter(|folder| !folder.starts_with("bindings/")).map(str::to_owned).collect()
}

/// The files that git tracks, by their path from the root.
fn tracked_files() -> Vec<String> {
    let listed = Command::new("git").args(["ls-files"]).current_dir(root()).output();
    let listed = listed.expect("git is installed");
    assert!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
    String::from_utf8_lossy(&listed.stdout).lines().map(str::to_owned).collect()
}

/// All Rust files of the workspace but generated ones, by their path from the root.
fn sources() -> Vec<(String, String)> {
    let is_source = |file: &String| {
        file.ends_with(".rs") && !file.starts_with("bindings/") && !file.contains("/generated/")
    };
    let paths = tracked_files().into_iter().filter(is_source).map(|file| root().join(file));
    paths.map(|path| (name(&path), read(&path))).collect()
}

fn name(path: &Path) -> String {
    path.strip_prefix(root()).expect("it lies below the root").to_string_lossy().into_owned()
}

fn report(rule: &str, broken: &[String]) {
    assert!(broken.is_empty(), "\n{rule}:\n  {}\n", broken.join("\n  "));
}

#[test]
fn every_file_says_what_it_is() {
    let silent = sources().into_iter().filter(|(_, text)| !text.starts_with("//!"));
    report("each file opens with `//!`", &silent.map(|(name, _)| name).collect::<Vec<_>>());
}

#[test]
fn comments_wrap_at_100_columns() {
    let mut broken = Vec::new();
    for (name, text) in sources() {
        let mut is_code = false;
        for (number, line) in (1..).zip(text.lines()) {
            let Some(comment) = line.trim_start().strip_prefix("//") else { continue };
            let comment = comment.trim_start_matches(['/', '!']);
            is_code ^= comment.starts_with(" ```");
            let is_prose =
                !is_code && !["  ", " |", " Example"].iter().any(|it| comment.starts_with(it));
            if is_prose && line.chars().count() > 100 {
                broken.push(format!("{name}:{number}"));
            }
        }
    }
    report("comments wrap at 100 columns, except code and tables", &broken);
}

#[test]
fn the_architecture_names_only_files_that_exist() {
    let page = read(&root().join("ARCHITECTURE.md"));
    let codes = page.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
    let paths = codes.filter(|code| code.contains('/') || code.ends_with(".rs"));
    // The table of the proxy's folders is relative to `proxy/src`.
    let exists =
        |path: &&str| ["", "proxy/src"].iter().any(|it| root().join(it).join(path).exists());
    let missing: Vec<String> = paths.filter(|path| !exists(path)).map(str::to_owned).collect();
    report("ARCHITECTURE.md names only files that exist", &missing);
}

#[test]
fn no_crate_links_one_that_is_forbidden_to_it() {
    let mut broken = Vec::new();
    for (package, forbidden) in FORBIDDEN {
        let linked = dependencies(package);
        let is_linked = |name: &&&str| linked.contains(**name);
        broken.extend(forbidden.iter().filter(is_linked).map(|it| format!("{package} links {it}")));
    }
    report("no crate links one that `FORBIDDEN` lists for it", &broken);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn users_who_only_route_get_no_new_dependency() {
    let list = "tests/program/routing-dependencies.txt";
    let known = read(&root().join(list)).lines().map(str::to_owned).collect();
    let new: Vec<String> = dependencies("mandoline").difference(&known).cloned().collect();
    report(&format!("the library needs a feature for each crate that is not in {list}"), &new);
}

/// The names of the crates that a package links with its default features, also through others.
fn dependencies(package: &str) -> BTreeSet<String> {
    let tree = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--locked", "--edges=normal", "--prefix=none"])
        .args(["--package", package])
        .current_dir(root())
        .output()
        .expect("cargo can be started");
    assert!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
    let tree = String::from_utf8_lossy(&tree.stdout);
    tree.lines().skip(1).filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

/// A module's children in the order in which it lists them.
fn children(text: &str) -> Vec<String> {
    let mut children = Vec::new();
    let mut testing = false;
    for line in text.lines() {
        let declared = ["pub mod ", "mod ", "pub(crate) mod "]
            .iter()
            .find_map(|start| line.strip_prefix(start));
        match declared.and_then(|rest| rest.strip_suffix(';').or_else(|| rest.strip_suffix(" {"))) {
            Some(child) if !testing => children.push(child.to_owned()),
            _ => {}
        }
        testing = line == "#[cfg(test)]";
    }
    children
}

/// Where the file of a module is, and where its children are.
fn module_file(folder: &Path, module: &str) -> Option<(PathBuf, PathBuf)> {
    let flat = folder.join(format!("{module}.rs"));
    let nested = folder.join(module).join("mod.rs");
    [flat, nested].into_iter().find(|file| file.exists()).map(|file| (file, folder.join(module)))
}

/// Checks one list of modules: each may use only those above it.
fn check_order(file: &Path, folder: &Path, prefix: &str, broken: &mut Vec<String>) {
    let list = children(&read(file));
    for (index, module) in list.iter().enumerate() {
        let Some((file, below)) = module_file(folder, module) else { continue };
        let own = files(&below, ".rs");
        for source in own.iter().chain([&file]).collect::<BTreeSet<_>>() {
            if source.components().any(|part| part.as_os_str() == "tests")
                || source.ends_with("tests.rs")
            {
                continue;
            }
            for (number, line) in product_lines(&read(source)) {
                for used in uses(line, prefix) {
                    let position = list.iter().position(|other| *other == used);
                    let allowed = position.is_some_and(|position| position <= index)
                        || (position.is_none() && prefix != "crate::");
                    if !allowed {
                        let why = if position.is_some() {
                            "stands below it"
                        } else {
                            "is no module: no use through the root"
                        };
                        broken.push(format!(
                            "{}:{number}: {module} uses {prefix}{used}, which {why}",
                            name(source)
                        ));
                    }
                }
            }
        }
        if file.ends_with("mod.rs") || below.is_dir() {
            check_order(&file, &below, &format!("{prefix}{module}::"), broken);
        }
    }
}

/// The lines of a file with their numbers, without comments and items that only tests have.
fn product_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_test_item = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        let is_for_tests = in_test_item || *line == "#[cfg(test)]";
        let ends_item = !line.starts_with(' ') && line.ends_with([';', '}']);
        in_test_item = is_for_tests && !ends_item;
        !is_for_tests && !line.trim_start().starts_with("//")
    })
}

/// The names that follow a prefix in a line.
fn uses(line: &str, prefix: &str) -> Vec<String> {
    let name = |rest: &str| {
        rest.split(|c: char| !(c.is_alphanumeric() || c == '_'))
            .next()
            .unwrap_or_default()
            .to_owned()
    };
    let mut found = Vec::new();
    for (at, _) in line.match_indices(prefix) {
        let before = line[..at].chars().next_back();
        let rest = &line[at + prefix.len()..];
        if !before.is_some_and(|c| c.is_alphanumeric() || matches!(c, '_' | ':' | '$')) {
            match rest.strip_prefix('{') {
                Some(group) => found.extend(
                    group.split(',').map(|part| name(part.trim())).filter(|part| !part.is_empty()),
                ),
                None => found.push(name(rest)),
            }
        }
    }
    found
}

#[test]
fn modules_are_listed_in_order_of_use() {
    let mut broken = Vec::new();
    for folder in members() {
        let source = root().join(folder).join("src");
        for top in
            ["lib.rs", "main.rs"].map(|file| source.join(file)).iter().filter(|file| file.exists())
        {
            check_order(top, &source, "crate::", &mut broken);
        }
    }
    report("a module uses only what stands above it, by its own path", &broken);
}

#[test]
fn few_commands_link_the_assigner() {
    let allowed = [
        "cli/src/assigner_node.rs",
        "cli/src/snapshots.rs",
        "cli/dev/src/dev/",
        // It takes only the charts of the web page.
        "cli/dev/src/sim/rounds/report.rs",
    ];
    let broken = sources().into_iter().filter(|(name, text)| {
        let is_command = ["cli/src/", "cli/dev/src/", "crates/cli-support/src/"]
            .iter()
            .any(|c| name.starts_with(c));
        let is_allowed = allowed.iter().any(|path| name.starts_with(path));
        is_command && !is_allowed && text.contains("use mandoline_assigner::")
    });
    let broken: Vec<String> = broken.map(|(name, _)| name).collect();
    report("only `assigner`, `dev`, `snapshot` and `sim` import `mandoline_assigner`", &broken);
}

#[test]
fn the_order_test_sees_what_is_wrong() {
    assert_eq!(uses("use crate::slice::Slice;", "crate::"), ["slice"]);
    assert_eq!(uses("use crate::{key, slice::Slice};", "crate::"), ["key", "slice"]);
    assert_eq!(uses("let plan = crate::plan::make(crate::key::MIN);", "crate::"), ["plan", "key"]);
    assert_eq!(uses("use mandoline_core::model::slice::Slice;", "crate::"), Vec::<String>::new());
    assert_eq!(children("//! x\npub mod a;\nmod b;\n#[cfg(test)]\nmod tests;\n"), ["a", "b"]);
    let text = "#[cfg(test)]\nmod tests;\nuse a;\n#[cfg(test)]\nfn b() {\n    c();\n}\nuse d;\n";
    assert_eq!(product_lines(text).collect::<Vec<_>>(), [(3, "use a;"), (8, "use d;")]);
}

#[test]
fn openraft_is_named_in_one_folder_only() {
    let mut broken = Vec::new();
    for (name, text) in sources().iter().filter(|(name, _)| !name.starts_with("assigner/src/raft/"))
    {
        let code =
            text.lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//"));
        let named = code.filter(|(_, line)| line.contains("openraft") && name != "tests/tidy.rs");
        broken.extend(named.map(|(index, line)| format!("{name}:{}: {}", index + 1, line.trim())));
    }
    report("openraft is named only under assigner/src/raft", &broken);
}

#[test]
fn no_test_file_is_forgotten() {
    let mut forgotten = Vec::new();
    for target in [
        "cli/tests/cli",
        "lab/tests/processes",
        "tests/examples",
        "tests/processes",
        "tests/schemas",
        "tests/store",
    ] {
        let folder = root().join(target);
        let declared = children(&read(&folder.join("main.rs")));
        for path in files(&folder, ".rs") {
            let below = path.strip_prefix(&folder).expect("it lies below").with_extension("");
            if below != Path::new("main") && !declared.iter().any(|it| below.starts_with(it)) {
                forgotten.push(name(&path));
            }
        }
    }
    report("the `main.rs` of a test target lists every file beside it", &forgotten);
}

#[test]
fn every_decision_is_listed() {
    let list = read(&root().join("docs/internals/adr/README.md"));
    let missing = files(&root().join("docs/internals/adr"), ".md").into_iter().filter_map(|path| {
        let file = path.file_name()?.to_string_lossy().into_owned();
        (file != "README.md" && !list.contains(&file)).then_some(file)
    });
    report("docs/internals/adr/README.md lists every ADR", &missing.collect::<Vec<_>>());
}

#[test]
fn every_metric_is_documented() {
    let documented = read(&root().join("docs/metrics.md"));
    let mut missing = Vec::new();
    let is_of_metrics = |name: &str| name.ends_with("metrics.rs") || name.contains("/metrics/");
    for (file, text) in sources().iter().filter(|(name, _)| is_of_metrics(name)) {
        let product: Vec<&str> = product_lines(text).map(|(_, line)| line).collect();
        let product = product.join(" ");
        let literals: Vec<&str> = product.split('"').skip(1).step_by(2).collect();
        let prefix = product.split("with_prefix(\"").nth(1).and_then(|rest| rest.split('"').next());
        let registered = product
            .split("register(")
            .skip(1)
            .filter_map(|rest| rest.trim_start().strip_prefix('"'));
        let short = registered.filter_map(|rest| rest.split('"').next());
        let prefixed = short.filter_map(|name| Some(format!("{}_{name}", prefix?)));
        let whole =
            literals.iter().filter(|text| text.starts_with("mandoline_") && Some(**text) != prefix);
        for name in prefixed.chain(whole.map(|name| (*name).to_owned())) {
            if !documented.contains(&format!("`{name}`")) {
                missing.push(format!("{file}: {name}"));
            }
        }
    }
    report("docs/metrics.md names every metric", &missing);
}

#[test]
fn nothing_names_the_machine_that_it_was_written_on() {
    let mut broken = String::new();
    for file in tracked_files().iter().filter(|file| *file != "tests/tidy.rs") {
        let Ok(text) = fs::read_to_string(root().join(file)) else { continue };
        for (index, line) in text.lines().enumerate() {
            if ["/work/", "/root/", "/tmp/bash_jobs"].iter().any(|path| line.contains(path)) {
                writeln!(broken, "{file}:{}: {line}", index + 1).expect("a string takes it");
            }
        }
    }
    assert!(broken.is_empty(), "\npaths of one machine:\n{broken}");
}
