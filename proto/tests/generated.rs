//! `src/generated` is what the schemas give. So a build needs neither protoc nor the crates that
//! read schemas.

use std::path::Path;

/// With this variable set, the test writes the generated code anew.
const WRITE: &str = "MANDOLINE_BLESS";

#[test]
fn the_generated_code_is_that_of_the_schemas() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let own = [
        "assignment",
        "task",
        "flags",
        "documents",
        "limits",
        "transfer",
        "calls",
        "admin",
        "log",
        "raft",
    ]
    .map(|name| format!("mandoline/v1/{name}.proto"));
    let external = [
        "autosharding",
        "envoy_auth",
        "envoy_ext_proc",
        "grpc_health",
        "otlp_traces",
        "rpc_status",
    ];
    let external = external.map(|name| format!("external/{name}.proto"));
    let files = own.into_iter().chain(external);
    let schema = protox::compile(files, [root]).unwrap();
    let fresh = tempfile::tempdir().unwrap();
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        .out_dir(fresh.path())
        .compile_fds(schema)
        .unwrap();
    for file in std::fs::read_dir(fresh.path()).unwrap().map(Result::unwrap) {
        let fresh = std::fs::read_to_string(file.path()).unwrap();
        let place = root.join("src/generated").join(file.file_name());
        if std::env::var_os(WRITE).is_some() {
            std::fs::write(&place, &fresh).unwrap();
        }
        assert!(
            std::fs::read_to_string(&place).is_ok_and(|known| known == fresh),
            "the schemas have changed: run {WRITE}=1 cargo test -p mandoline-proto --test generated"
        );
    }
}
