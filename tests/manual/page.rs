//! Reads the subset of Markdown that the manual uses.

use std::path::{Path, PathBuf};

pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

pub fn read(path: impl AsRef<Path>) -> String {
    let path = repository().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the files below `directory` that have this extension.
pub fn files(directory: impl AsRef<Path>, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(repository().join(&directory)).unwrap() {
        let path = directory.as_ref().join(entry.unwrap().file_name());
        if repository().join(&path).is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|other| other == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Returns the spans between backticks.
pub fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

pub enum Element {
    Prose(String),
    /// An HTML comment on a line of its own.
    Comment(String),
    Block {
        language: String,
        text: String,
    },
}

pub struct Page {
    pub name: String,
    /// The elements with their line numbers.
    pub elements: Vec<(usize, Element)>,
}

impl Page {
    pub fn all() -> Vec<Page> {
        files("docs", "md")
            .into_iter()
            .chain(["README.md".into()])
            .map(Page::open)
            .collect()
    }

    pub fn open(path: impl AsRef<Path>) -> Page {
        Page::parse(path.as_ref().to_str().unwrap(), &read(&path))
    }

    pub fn parse(name: &str, text: &str) -> Page {
        let mut lines = (1..).zip(text.lines());
        let mut elements = Vec::new();
        while let Some((number, line)) = lines.next() {
            let content = line.trim_start();
            let element = if let Some(language) = content.strip_prefix("```") {
                let indent = &line[..line.len() - content.len()];
                let body = lines.by_ref().map(|(_, line)| line.strip_prefix(indent).unwrap_or(line));
                Element::Block {
                    language: language.to_owned(),
                    text: body.take_while(|line| *line != "```").collect::<Vec<_>>().join("\n"),
                }
            } else if let Some(comment) = content.strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->")) {
                Element::Comment(comment.to_owned())
            } else {
                Element::Prose(content.to_owned())
            };
            elements.push((number, element));
        }
        Page {
            name: name.to_owned(),
            elements,
        }
    }

    /// Returns the text without code blocks and comments.
    pub fn prose(&self) -> String {
        let lines = self.elements.iter().filter_map(|(_, element)| match element {
            Element::Prose(line) => Some(line.as_str()),
            Element::Comment(_) | Element::Block { .. } => None,
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Returns the rows of all tables whose first column has this heading.
    pub fn rows(&self, heading: &str) -> Vec<Vec<String>> {
        let prose = self.prose();
        let tables = prose
            .split("\n\n")
            .map(str::trim)
            .filter(|part| part.starts_with(&format!("| {heading} |")));
        let cells = |row: &str| row.trim_matches('|').split(" | ").map(|cell| cell.trim().to_owned()).collect();
        let rows: Vec<_> = tables.flat_map(|table| table.lines().skip(2)).map(cells).collect();
        assert!(!rows.is_empty(), "{} has no table with the column {heading}", self.name);
        rows
    }
}
