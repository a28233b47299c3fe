//! See `Cargo.toml`.

use std::error::Error;
use std::fs;
use std::path::Path;

use prost::Message as _;

const FILES: [&str; 6] = ["auth.proto", "election.proto", "health.proto", "kv.proto", "lock.proto", "rpc.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let target = folder.join("../src/etcd/proto");
    let made = tempfile::tempdir()?;
    let descriptors = protox::Compiler::new([folder])?
        .include_imports(true)
        .open_files(FILES)?
        .file_descriptor_set();
    fs::write(made.path().join("descriptors.bin"), descriptors.encode_to_vec())?;
    prost_build::Config::new().bytes(["."]).out_dir(made.path()).compile_fds(descriptors)?;

    let is_check = std::env::args().nth(1).is_some_and(|argument| argument == "check");
    fs::create_dir_all(&target)?;
    for file in fs::read_dir(made.path())? {
        let file = file?;
        let (text, path) = (fs::read(file.path())?, target.join(file.file_name()));
        if !is_check {
            fs::write(path, text)?;
        } else if fs::read(&path).ok() != Some(text) {
            return Err(format!("{} is out of date: run this command without `check`", path.display()).into());
        }
    }
    Ok(())
}
