//! Links, anchors and file names in the manual.

use std::path::Path;

use crate::page::{Page, code_spans, files, read, repository};

/// Returns the anchors that GitHub derives from the headings.
fn anchors(page: &Page) -> Vec<String> {
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
        words.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    page.prose().lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

fn broken_links(page: &Page) -> Vec<String> {
    let resolves = |link: &str| {
        let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
        let path = Path::new(&page.name);
        let path = if file.is_empty() {
            path.to_owned()
        } else {
            path.with_file_name(file)
        };
        repository().join(&path).exists() && (anchor.is_empty() || anchors(&Page::open(path)).iter().any(|other| other == anchor))
    };
    let prose = page.prose();
    let links = prose.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    links
        .filter(|link| !link.contains("://") && !resolves(link))
        .map(|link| format!("{}: {link}", page.name))
        .collect()
}

#[test]
fn links_and_anchors_resolve() {
    let project = [
        "ARCHITECTURE.md",
        "CHANGELOG.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "tests/README.md",
        "tests/sim/README.md",
    ]
    .map(Page::open);
    let broken: Vec<_> = Page::all().iter().chain(&project).flat_map(broken_links).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}

/// The release archive contains the manual, but has its own README.
#[test]
fn links_to_the_readme_resolve_in_the_archive() {
    let known = anchors(&Page::open("packaging/archive/README.md"));
    for page in Page::all() {
        for rest in page.prose().split("](../README.md#").skip(1) {
            let anchor = rest.split(')').next().unwrap();
            assert!(known.iter().any(|other| other == anchor), "{}: README.md#{anchor}", page.name);
        }
    }
}

#[test]
fn missing_files_and_anchors_are_detected() {
    let page = Page::parse("docs/cli.md", "[a](absent.md) [b](#absent) [c](../README.md#metcd)");
    assert_eq!(broken_links(&page), ["docs/cli.md: absent.md", "docs/cli.md: #absent"]);
}

#[test]
fn named_repository_files_exist() {
    for page in Page::all() {
        for word in code_spans(&page.prose()).flat_map(str::split_whitespace) {
            if ["scripts/", "tests/", "src/", "packaging/"]
                .iter()
                .any(|directory| word.starts_with(directory))
            {
                assert!(repository().join(word).exists(), "{}: {word}", page.name);
            }
        }
    }
}

#[test]
fn index_links_to_every_page() {
    let index = read("docs/README.md");
    for page in Page::all().iter().filter(|page| !page.name.ends_with("README.md")) {
        assert!(
            index.contains(&format!("]({})", page.name.trim_start_matches("docs/"))),
            "{}",
            page.name
        );
    }
}

/// Covers the pages that messages, comments and packaged files name.
#[test]
fn pages_cited_outside_the_manual_exist() {
    let kinds = [
        ("src", "rs"),
        ("clients/rust", "rs"),
        ("config", "toml"),
        ("config", "yml"),
        ("packaging", "yaml"),
        ("packaging", "sh"),
        ("packaging", "txt"),
        ("packaging", "service"),
    ];
    for path in kinds.into_iter().flat_map(|(directory, extension)| files(directory, extension)) {
        for rest in read(&path).split("docs/").skip(1) {
            let name = rest.split(|c: char| !c.is_ascii_lowercase() && c != '-').next().unwrap();
            let is_missing = rest[name.len()..].starts_with(".md") && !repository().join(format!("docs/{name}.md")).exists();
            assert!(!is_missing, "{}: docs/{name}.md", path.display());
        }
    }
}
