//! Other compilers must accept the schemas.

/// protoc and buf first look a name up within its service, where a method of that name hides the
/// message. protox does not.
#[test]
fn no_method_hides_a_message_from_other_compilers() {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("mandoline/v1");
    let mut services = 0;
    for file in std::fs::read_dir(folder).unwrap() {
        let text = std::fs::read_to_string(file.unwrap().path()).unwrap();
        for service in text.split("\nservice ").skip(1) {
            services += 1;
            let body = service.split("\n}").next().unwrap();
            let rpcs: Vec<&str> =
                body.lines().filter_map(|line| line.trim().strip_prefix("rpc ")).collect();
            let methods: Vec<&str> =
                rpcs.iter().map(|rpc| rpc.split('(').next().unwrap()).collect();
            for rpc in &rpcs {
                let types = rpc.split('(').skip(1).map(|rest| rest.split(')').next().unwrap());
                for name in types.map(|name| name.trim_start_matches("stream ")) {
                    assert!(!methods.contains(&name), "write .mandoline.v1.{name} in: rpc {rpc}");
                }
            }
        }
    }
    assert!(services > 5, "{services}");
}

#[test]
#[ignore = "needs protoc"]
fn the_schema_compiles_with_protoc() {
    let root = env!("CARGO_MANIFEST_DIR");
    let files = std::fs::read_dir(format!("{root}/mandoline/v1")).unwrap();
    let files = files.map(|file| file.unwrap().path());
    let program = std::env::var_os("MANDOLINE_PROTOC").unwrap_or_else(|| "protoc".into());
    let mut command = std::process::Command::new(program);
    command.arg(format!("--proto_path={root}")).arg("--descriptor_set_out=/dev/null").args(files);
    let output = command.output().expect("protoc is in PATH, or MANDOLINE_PROTOC names it");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
