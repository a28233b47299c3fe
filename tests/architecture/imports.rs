//! Reads the modules of the workspace from its source, and resolves each path to the file that defines the item. Test code is omitted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The segments of a path, such as `["super", "log", "LogWork"]`.
pub type Segments = Vec<String>;

/// Splits Rust code into words, `::`, string literals and single characters. Omits comments and character literals.
pub fn tokens(mut code: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut found = Vec::new();
    loop {
        code = code.trim_start();
        let Some(first) = code.chars().next() else { return found };
        let after = |from: usize, end: &str| code[from..].find(end).map_or(code.len(), |at| from + at + end.len());
        let raw = code.trim_start_matches(['b', 'c']).strip_prefix('r');
        let (length, is_kept) = if code.starts_with("//") {
            (after(0, "\n"), false)
        } else if code.starts_with("/*") {
            (after(0, "*/"), false)
        } else if let Some(raw) = raw.filter(|raw| raw.trim_start_matches('#').starts_with('"')) {
            let hashes = &raw[..raw.find('"').unwrap()];
            (after(after(0, "\""), &format!("\"{hashes}")), true)
        } else if first == '"' {
            let mut end = 1;
            while code.as_bytes()[end] != b'"' {
                end += if code.as_bytes()[end] == b'\\' { 2 } else { 1 };
            }
            (end + 1, true)
        } else if code.starts_with("'\\") {
            (after(3, "'"), false)
        } else if first == '\'' && code.chars().nth(2) == Some('\'') {
            (after(1, "'"), false)
        } else if is_word(first) {
            (code.find(|c| !is_word(c)).unwrap_or(code.len()), true)
        } else {
            (if code.starts_with("::") { 2 } else { first.len_utf8() }, true)
        };
        found.extend(is_kept.then(|| &code[..length]));
        code = &code[length..];
    }
}

fn is_name(token: &str) -> bool {
    token.starts_with(|c: char| c.is_alphabetic() || c == '_') && !token.contains('"')
}

/// Returns the number of tokens up to the bracket that closes the first token.
pub fn group_length(tokens: &[&str]) -> usize {
    let mut depth = 0;
    let closes = |token: &&str| {
        depth += i32::from(["(", "[", "{"].contains(token)) - i32::from([")", "]", "}"].contains(token));
        depth == 0
    };
    tokens.iter().position(closes).expect("a closing bracket") + 1
}

/// Removes each item, statement and field that has `#[cfg(test)]`.
fn without_tests<'a>(mut tokens: &[&'a str]) -> Vec<&'a str> {
    let mut kept = Vec::new();
    while let Some((first, rest)) = tokens.split_first() {
        let Some(item) = tokens.strip_prefix(&["#", "[", "cfg", "(", "test", ")", "]"]) else {
            kept.push(*first);
            tokens = rest;
            continue;
        };
        let (mut at, mut is_field) = (0, true);
        while !["}", ")"].contains(&item[at]) {
            let token = item[at];
            at += group_length(&item[at..]);
            is_field &= !["fn", "impl", "struct", "type", "const", "static", "let"].contains(&token);
            if token == ";" || token == "{" || (token == "," && is_field) {
                break;
            }
        }
        tokens = &item[at..];
    }
    kept
}

/// Expands the tree of a `use` into pairs of a local name and a path. A glob has the name `*`.
fn expand(tree: &[&str], mut path: Segments, found: &mut Vec<(String, Segments)>) {
    let mut name = None;
    for (at, &token) in tree.iter().enumerate() {
        match token {
            "{" => {
                let mut rest = &tree[at + 1..tree.len() - 1];
                while !rest.is_empty() {
                    let mut end = 0;
                    while rest.get(end).is_some_and(|&token| token != ",") {
                        end += group_length(&rest[end..]);
                    }
                    expand(&rest[..end], path.clone(), found);
                    rest = rest.get(end + 1..).unwrap_or_default();
                }
                return;
            }
            "*" | "as" => {
                name = tree.last().map(|last| (*last).to_owned());
                break;
            }
            "self" if !path.is_empty() => {}
            // A leading `::` remains as a segment, so the path is external.
            "::" if at > 0 => {}
            _ => path.push(token.to_owned()),
        }
    }
    found.push((name.unwrap_or_else(|| path.last().unwrap().clone()), path));
}

/// A file, or an inline module.
#[derive(Default)]
pub struct Module {
    /// Path of the file, relative to the source directory.
    pub file: String,
    /// The tokens, without those of submodules.
    pub code: Vec<String>,
    /// The paths that the code imports or spells out.
    pub paths: Vec<Segments>,
    /// The paths of `pub use`, with any visibility.
    pub exports: Vec<Segments>,
    /// Local names of imports.
    names: Vec<(String, Segments)>,
    items: BTreeSet<String>,
}

/// The crates below the root. Each is a directory of the source, and counts as a module.
pub const CRATES: [&str; 4] = ["core", "storage", "setup", "server"];

/// The modules by their path. The path of the root is empty.
pub struct Crate(pub BTreeMap<Segments, Module>);

/// The definition to which a path leads.
struct Target {
    module: Segments,
    is_item: bool,
}

impl Crate {
    /// Reads `lib.rs` in `source` and all its submodules.
    pub fn read(source: &Path) -> Crate {
        let mut this = Crate(BTreeMap::new());
        this.read_file(source, Vec::new(), "lib.rs");
        for name in CRATES.into_iter().filter(|name| source.join(name).exists()) {
            this.read_file(source, vec![name.to_owned()], &format!("{name}/lib.rs"));
        }
        this
    }

    fn read_file(&mut self, source: &Path, path: Segments, file: &str) {
        let text = std::fs::read_to_string(source.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
        self.add(source, path, file, &without_tests(&tokens(&text)));
    }

    fn add(&mut self, source: &Path, path: Segments, file: &str, code: &[&str]) {
        let mut module = Module {
            file: file.to_owned(),
            ..Module::default()
        };
        let (mut at, mut depth) = (0, 0);
        while at < code.len() {
            let previous = code[at.saturating_sub(1)];
            let mut length = 1;
            match &code[at..] {
                ["mod", name, ";", ..] => {
                    let child = [&path[..], &[(*name).to_owned()]].concat();
                    let stem: PathBuf = child.iter().collect();
                    let mut files = [stem.join("mod.rs"), stem.with_extension("rs")].into_iter();
                    let file = files.find(|file| source.join(file).exists());
                    self.read_file(source, child, file.expect(name).to_str().unwrap());
                    length = 2;
                }
                ["mod", name, "{", ..] => {
                    let end = at + 2 + group_length(&code[at + 2..]);
                    self.add(source, [&path[..], &[(*name).to_owned()]].concat(), file, &code[at + 3..end - 1]);
                    at = end;
                    continue;
                }
                ["use", tree @ ..] if tree[0] != "<" => {
                    length += tree.iter().position(|&token| token == ";").unwrap();
                    let mut names = Vec::new();
                    expand(&tree[..length - 1], Vec::new(), &mut names);
                    let is_export = previous == "pub" || previous == ")";
                    let paths = if is_export { &mut module.exports } else { &mut module.paths };
                    paths.extend(names.iter().map(|(_, path)| path.clone()));
                    module.names.extend(names);
                }
                ["fn" | "struct" | "enum" | "trait" | "type" | "const" | "static", name, ..] if depth == 0 => {
                    module.items.insert((*name).to_owned());
                }
                [first, ..] if is_name(first) && previous != "::" && previous != "." => {
                    while matches!(&code[at + length..], ["::", next, ..] if is_name(next)) {
                        length += 2;
                    }
                    // A single word can be an item that the module exports.
                    if length > 1 || code.get(at + 1).is_some_and(|&next| next != ":") {
                        let segments = code[at..at + length].iter().step_by(2);
                        module.paths.push(segments.map(|&segment| segment.to_owned()).collect());
                    }
                }
                ["{", ..] => depth += 1,
                ["}", ..] => depth -= 1,
                _ => {}
            }
            module.code.extend(code[at..at + length].iter().map(|&token| token.to_owned()));
            at += length;
        }
        module.paths.sort();
        module.paths.dedup();
        self.0.insert(path, module);
    }

    /// Finds `name` in a module. `as_module` selects the module if a function has the same name. `globs` limits the depth of glob imports.
    fn find(&self, module: &Segments, name: &str, as_module: bool, globs: u32) -> Option<Target> {
        let (own, child) = (&self.0[module], [&module[..], &[name.to_owned()]].concat());
        let target = |module: &[String], is_item| {
            let module = module.to_vec();
            Some(Target { module, is_item })
        };
        let has_child = self.0.contains_key(&child);
        if has_child && as_module {
            return target(&child, false);
        }
        if own.items.contains(name) && !(as_module && name.starts_with(char::is_lowercase)) {
            return target(module, true);
        }
        // In `use name::name`, the first segment is not the import itself.
        let mut imports = own
            .names
            .iter()
            .filter(|(local, path)| local == name && (has_child || path[0] != name));
        if let Some((_, path)) = imports.next() {
            return self.resolve(module, path, globs);
        }
        if has_child {
            return target(&child, false);
        }
        let mut sources = own.names.iter().filter(|(local, _)| local == "*" && globs > 0);
        sources.find_map(|(_, path)| {
            let source = self.resolve(module, path, globs - 1).filter(|source| !source.is_item)?;
            self.find(&source.module, name, as_module, globs - 1)
        })
    }

    /// Returns `None` for a path into a library.
    fn resolve(&self, from: &Segments, path: &[String], globs: u32) -> Option<Target> {
        let mut module = from.clone();
        for (at, segment) in path.iter().enumerate() {
            match segment.as_str() {
                "crate" => module.truncate(usize::from(from.first().is_some_and(|first| CRATES.contains(&first.as_str())))),
                "metcd_core" | "metcd_storage" | "metcd_setup" | "metcd_server" => module = vec![segment["metcd_".len()..].to_owned()],
                "super" => drop(module.pop()),
                "self" => {}
                name => match self.find(&module, name, at + 1 < path.len(), globs) {
                    Some(target) if target.is_item => return Some(target),
                    Some(target) => module = target.module,
                    None if at == 0 || self.0[&module].names.iter().any(|(local, _)| local == name) => return None,
                    // A macro defines the item.
                    None => return Some(Target { module, is_item: true }),
                },
            }
        }
        Some(Target { module, is_item: false })
    }

    /// Returns for each file the other files that define the items that it uses or exports. `mod` is no use.
    pub fn imports(&self) -> BTreeMap<&str, BTreeSet<&str>> {
        let mut found = BTreeMap::<_, BTreeSet<_>>::new();
        for (from, module) in &self.0 {
            let paths = module.paths.iter().chain(&module.exports);
            let targets = paths.filter_map(|path| self.resolve(from, path, 3)).filter(|target| target.is_item);
            let files = targets.map(|target| self.0[&target.module].file.as_str());
            found
                .entry(&*module.file)
                .or_default()
                .extend(files.filter(|file| *file != module.file));
        }
        found
    }
}
