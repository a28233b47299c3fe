//! See `Cargo.toml`.

use std::error::Error;
use std::fs;
use std::path::PathBuf;

use prost::Message as _;

const FILES: [&str; 6] = [
    "auth.proto",
    "election.proto",
    "health.proto",
    "kv.proto",
    "lock.proto",
    "rpc.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    // Read at run time, because checkouts that share a target directory also share this program.
    let folder = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").ok_or("CARGO_MANIFEST_DIR is not set: use `cargo run`")?);
    let target = folder.join("../src/storage/etcd_proto");
    let made = tempfile::tempdir()?;
    let descriptors = protox::Compiler::new([&folder])?
        .include_imports(true)
        .open_files(FILES)?
        .file_descriptor_set();
    fs::write(made.path().join("descriptors.bin"), descriptors.encode_to_vec())?;
    prost_build::Config::new()
        .bytes(["."])
        .out_dir(made.path())
        .compile_fds(descriptors)?;

    let is_check = std::env::args().nth(1).is_some_and(|argument| argument == "check");
    fs::create_dir_all(&target)?;
    for file in fs::read_dir(made.path())? {
        let file = file?;
        let (mut text, path) = (fs::read(file.path())?, target.join(file.file_name()));
        if path.extension().is_some_and(|extension| extension == "rs") {
            text = without_name_conversions(std::str::from_utf8(&text)?).into_bytes();
        }
        if !is_check {
            fs::write(path, text)?;
        } else if fs::read(&path).ok() != Some(text) {
            return Err(format!("{} is out of date: run this command without `check`", path.display()).into());
        }
    }
    Ok(())
}

/// Removes `as_str_name` and `from_str_name` from all enums except `AlarmType`. They are unused, and prost has no option to omit them.
fn without_name_conversions(code: &str) -> String {
    let mut kept = String::new();
    let mut lines = code.split_inclusive('\n');
    while let Some(line) = lines.next() {
        match line.split_once("impl ") {
            Some((indent, name)) if indent.trim().is_empty() && name != "AlarmType {\n" => {
                lines.find(|line| line.strip_prefix(indent) == Some("}\n"));
            }
            _ => kept.push_str(line),
        }
    }
    kept
}
