//! Runs libFuzzer on the target that the variable `MANDOLINE_FUZZ` names.

#![no_main]

use std::sync::LazyLock;
use std::{env, process};

use mandoline_fuzz::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let wanted = env::var("MANDOLINE_FUZZ").unwrap_or_default();
    let Some((_, target)) = TARGETS.into_iter().find(|(name, _)| *name == wanted) else {
        eprintln!("set MANDOLINE_FUZZ to one of: {}", TARGETS.map(|(name, _)| name).join(", "));
        process::exit(2);
    };
    target
});

libfuzzer_sys::fuzz_target!(init: LazyLock::force(&TARGET), |input: &[u8]| {
    TARGET(input);
});
