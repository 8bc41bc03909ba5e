//! Compiles the gRPC services of the examples in Rust, so that protoc is not necessary.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["kv.proto", "carts.proto"];
    for file in files {
        println!("cargo::rerun-if-changed={file}");
    }
    tonic_prost_build::configure().compile_fds(protox::compile(files, ["."])?)?;
    Ok(())
}
