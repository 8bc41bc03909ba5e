//! Fuzz targets for the parsers of Mandoline. `README.md` says how to run them.
//!
//! A target takes any bytes, and panics if a parser misreads them. Where a library reads the same
//! format, the target compares both results. A parser may refuse more than the library, unless its
//! target says otherwise.

mod common;
mod http1;
mod hpack;
mod http2;
mod certificate;
mod yaml;
mod lua_patterns;
mod key_recipes;
mod logs;
mod model_servers;
mod websocket;

/// Checks a parser with one input. Returns true if the parser accepted some of it.
pub type Target = fn(&[u8]) -> bool;

/// The targets by name. Each has a folder of this name in `seeds`.
pub const TARGETS: [(&str, Target); 10] = [
    ("http1", http1::check),
    ("hpack", hpack::check),
    ("http2", http2::check),
    ("certificate", certificate::check),
    ("yaml", yaml::check),
    ("lua-patterns", lua_patterns::check),
    ("key-recipes", key_recipes::check),
    ("logs", logs::check),
    ("model-servers", model_servers::check),
    ("websocket", websocket::check),
];

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn each_seed_is_accepted_and_passes_its_target() {
        for (name, check) in TARGETS {
            let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds").join(name);
            for seed in fs::read_dir(folder).expect(name) {
                let path = seed.unwrap().path();
                println!("{}", path.display());
                assert!(check(&fs::read(path).unwrap()));
            }
        }
    }
}
