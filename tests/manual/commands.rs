//! Executes the shell blocks of every page.

use std::collections::BTreeMap;
use std::io::Write as _;

use metcd_harness::not_tested;

use crate::page::{Element, Page, repository};
use crate::shell;

#[derive(Default)]
struct Step {
    line: usize,
    command: String,
    /// Lines that the output must contain. `…` matches any text.
    expected: Vec<String>,
    background: bool,
    /// The machines that run the command, such as `1 2 3`.
    machines: Option<String>,
}

impl Step {
    fn new(line: usize, command: &str) -> Step {
        Step {
            line,
            command: command.to_owned(),
            ..Step::default()
        }
    }

    fn script(&self, page: &str) -> String {
        let line = self.line;
        let command = match &self.machines {
            Some(machines) => format!("on '{machines}' '{}'", self.command.replace('\'', r"'\''")),
            None => shell::with_own_files(&self.command).replace("/usr/share/doc/metcd", "$REPOSITORY"),
        };
        let (suffix, wait, extension) = if self.background {
            (" &", "eventually ", "log")
        } else {
            ("", "", "out")
        };
        let mut lines = vec![format!(
            "step={page}:{line} output=line{line}.{extension}\n{{\n{command}{suffix}\n}} >$output 2>&1"
        )];
        lines.extend(self.expected.iter().map(|line| format!("{wait}printed '{}'", pattern(line))));
        if self.expected.is_empty() {
            lines.push("printed_no_error".to_owned());
        }
        lines.join("\n") + "\n"
    }
}

/// Converts an expected line to a shell pattern for use between single quotes.
fn pattern(line: &str) -> String {
    let escape = |c: char| match c {
        '\'' => r"'\''".to_owned(),
        c if r"\[(*?".contains(c) => format!(r"\{c}"),
        c => c.to_string(),
    };
    let parts: Vec<String> = line.split('…').map(|part| part.trim().chars().map(escape).collect()).collect();
    parts.join("*")
}

/// In a `console` block, `$ ` starts a command and `> ` continues it. Other lines are output.
fn console_steps(first_line: usize, text: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for (number, line) in (first_line..).zip(text.lines()) {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step::new(number, command));
            continue;
        }
        let step = steps.last_mut().expect("a console block starts with a command");
        match line.strip_prefix("> ") {
            Some(more) => step.command.extend(["\n", more]),
            None => step.expected.push(line.to_owned()),
        }
    }
    steps
}

/// Writes to stderr directly, because the test harness hides the output of passing tests.
fn report_not_tested(page: &Page, line: usize, reason: &str) {
    let _ = writeln!(std::io::stderr(), "!!! NOT TESTED: the commands at {}:{line}: {reason}", page.name);
}

/// The elements of a page that run in one shell.
struct Part<'a> {
    page: &'a Page,
    /// The name of the page that starts the shell.
    shell: &'a str,
    elements: &'a [(usize, Element)],
}

/// Splits a page at the comment `continues`.
fn parts(page: &Page) -> Vec<Part<'_>> {
    let part = |shell, elements| Part { page, shell, elements };
    for (position, (_, element)) in page.elements.iter().enumerate() {
        if let Element::Comment(comment) = element
            && let Some(first) = comment.strip_prefix("continues: ")
        {
            assert!(repository().join(first).exists(), "{}: {first}", page.name);
            let (own, rest) = page.elements.split_at(position);
            return vec![part(page.name.as_str(), own), part(first, rest)];
        }
    }
    vec![part(page.name.as_str(), page.elements.as_slice())]
}

fn steps(&Part { page, elements, .. }: &Part<'_>) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut marker = ("", "");
    for &(line, ref element) in elements {
        let previous = std::mem::take(&mut marker);
        match element {
            Element::Prose(_) => {}
            Element::Comment(comment) => match comment.split_once(": ").unwrap_or((comment, "")) {
                ("test", command) => steps.push(Step::new(line, command)),
                ("needs", program) if !shell::is_installed(program) => {
                    report_not_tested(page, line, &format!("the rest of the page needs {program}"));
                    break;
                }
                other => marker = other,
            },
            Element::Block { language, text } => match (previous, language.as_str()) {
                (("not run", reason), _) if !reason.is_empty() => report_not_tested(page, line, reason),
                (("tested by", path), _) => assert!(repository().join(path).exists(), "{}:{line}: {path}", page.name),
                (("file", path), _) => steps.push(Step::new(line, &format!("cat >{path} <<'END'\n{text}\nEND"))),
                ((marker, value), "console" | "sh" | "bash" | "shell") => {
                    let first = steps.len();
                    steps.extend(if language == "console" {
                        console_steps(line + 1, text)
                    } else {
                        vec![Step::new(line, text)]
                    });
                    steps.last_mut().unwrap().background = marker == "background";
                    if marker == "on" {
                        steps[first..].iter_mut().for_each(|step| step.machines = Some(value.to_owned()));
                    }
                }
                _ => {}
            },
        }
    }
    steps
}

fn run(page: &Page) -> Result<(), String> {
    run_parts(&parts(page))
}

fn run_parts(parts: &[Part<'_>]) -> Result<(), String> {
    let mut script = String::new();
    for part in parts {
        script.extend(steps(part).iter().map(|step| step.script(&part.page.name)));
    }
    if script.is_empty() { Ok(()) } else { shell::run(&script) }
}

/// The commands of the README are the only part of the default tier that needs a tool.
fn has_curl() -> bool {
    let has_curl = shell::is_installed("curl");
    if !has_curl {
        not_tested("the commands of the README. They need curl");
    }
    has_curl
}

#[test]
fn commands_of_the_readme_succeed() {
    if has_curl() {
        run_pages("README");
    }
}

#[test]
#[ignore = "extended: needs root and further tools"]
fn commands_of_every_page_succeed() {
    run_pages(&std::env::var("PAGE").unwrap_or_default());
}

/// Runs the pages whose names contain `filter`.
fn run_pages(filter: &str) {
    let pages = Page::all();
    let mut shells: BTreeMap<&str, Vec<Part<'_>>> = BTreeMap::new();
    for part in pages.iter().flat_map(parts) {
        shells.entry(part.shell).or_default().push(part);
    }
    shells.retain(|_, parts| parts.iter().any(|part| part.page.name.contains(filter)));
    assert!(!shells.is_empty(), "no page matches PAGE={filter}");
    let mut failures = Vec::new();
    for parts in shells.values_mut() {
        parts.sort_by_key(|part| part.page.name != part.shell);
        failures.extend(run_parts(parts).err());
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn failed_commands_and_wrong_output_are_detected() {
    if !has_curl() {
        return;
    }
    for (text, passes) in [
        ("```sh\nfalse\ntrue\n```", false),
        ("1. Step\n\n   ```sh\n   false | cat\n   ```", false),
        ("<!-- test: false -->", false),
        ("```console\n$ echo abc\na?c\n```", false),
        ("```console\n$ echo abc\nab\n```", false),
        ("<!-- test: single_member -->\n```sh\ncurl localhost:3379/absent\n```", false),
        ("```console\n$ echo \"{a'\n> [bcd]\"\n{a'\n[b…]\n```", true),
    ] {
        let result = run(&Page::parse("example", text));
        assert_eq!(result.is_ok(), passes, "{text}\n{result:?}");
    }
}

#[test]
fn cluster_script_starts_no_member_if_a_port_is_in_use() {
    if !has_curl() {
        return;
    }
    let text = "<!-- test: single_member -->\n```console\n$ scripts/cluster up || echo failed\n…is already in use…\nfailed\n\
                $ test ! -e cluster/node2.pid\n```";
    run(&Page::parse("example", text)).unwrap();
}

/// Member 3 has no pid file, like a member that was started by hand.
#[test]
fn cluster_script_controls_the_members_of_the_procfile() {
    if !has_curl() {
        return;
    }
    let text = "```sh\nfor n in 1 2 3; do scripts/cluster run $n 2>run$n.log & done\nready $local_members\nrm cluster/node3.pid\n\
                test $(scripts/cluster status | grep -c down) = 0\nif scripts/cluster run 2; then false; fi\n\
                scripts/cluster kill 1\nscripts/cluster stop 2\ntest $(scripts/cluster status | grep -c down) = 2\n\
                scripts/cluster clean\ntest ! -e cluster/node3\nif curl 127.0.0.1:5379/livez; then false; fi\n```";
    run(&Page::parse("example", text)).unwrap();
}

#[test]
#[ignore = "extended: needs goreman"]
fn procfile_under_goreman_survives_a_crashed_member() {
    let page = format!(
        "<!-- needs: goreman -->\n<!-- test: ln -s {}/Procfile . -->\n\
         <!-- test: rpc=127.0.0.1:7379; export GOREMAN_RPC_ADDR=127.0.0.1 GOREMAN_RPC_PORT=${{rpc#*:}} -->\n\
         <!-- background -->\n```sh\ngoreman start\n```\n\
         ```sh\nready $local_members\ncurl -XPUT localhost:3379/hello -d world\nscripts/cluster kill 2\n\
         test \"$(curl localhost:5379/hello)\" = world\nrestarted() {{ goreman run start node2; curl -f localhost:4379/readyz; }}\n\
         eventually restarted\nstop\ntest $(scripts/cluster status | grep -c down) = 3\n```",
        repository().display()
    );
    run(&Page::parse("Procfile", &page)).unwrap();
}

#[test]
#[ignore = "extended: needs goreman"]
fn secure_procfile_under_goreman_requires_credentials_and_survives_a_crashed_member() {
    let procfile = std::fs::read_to_string(repository().join("Procfile.secure")).unwrap();
    let certificates = procfile.lines().find_map(|line| line.strip_prefix("# metcd ")).unwrap();
    let page = format!(
        "<!-- needs: goreman -->\n<!-- test: ln -s {}/Procfile.secure .; metcd {certificates} -->\n<!-- background -->\n\
         ```sh\ngoreman -rpc-server=false -f Procfile.secure start\n```\n\
         ```sh\nfor member in $local_members; do eventually curl -fK secure/curlrc https://$member/readyz; done\n\
         curl -K secure/curlrc -XPUT https://127.0.0.1:3379/hello -d world\nscripts/cluster kill 2\n\
         test \"$(curl -K secure/curlrc https://127.0.0.1:5379/hello)\" = world\n\
         test $(curl --cacert secure/ca.pem -o /dev/null -w '%{{http_code}}' https://127.0.0.1:5379/hello) = 401\nscripts/cluster down\n```",
        repository().display()
    );
    run(&Page::parse("Procfile.secure", &page)).unwrap();
}

/// Without `--data-dir`, the file has the relative directory of all earlier releases. The service cannot write beside that file.
#[test]
#[ignore = "extended: needs root"]
fn restore_with_a_default_generated_file_reaches_the_packaged_service_or_fails() {
    let page = r#"<!-- needs: root -->
<!-- on: 1 -->
```sh
useradd --user-group metcd
apt install metcd
metcd cert new secure --member 1=https://10.0.0.1:3380
install -m 640 -g metcd secure/member1/* /etc/metcd
start() { systemctl start metcd; until metcd --local health --ready; do test -e /var/service.pid; sleep 0.1; done; }
restore() { sudo -u metcd metcd snapshot restore - --config /etc/metcd/metcd.toml </var/tmp/backup.snap; }
cd /var/tmp
start
metcd --local put k v
metcd --local snapshot save backup.snap
systemctl stop metcd
rm -r /var/lib/metcd/member1-data/*
restore
start
test "$(metcd --local get k)" = v
systemctl stop metcd
rm -r /var/lib/metcd/member1-data
if restore 2>error; then false; fi
grep /var/lib/metcd/member1-data error
test ! -e member1-data
(cd /var/lib/metcd && restore)
```"#;
    run(&Page::parse("example", page)).unwrap();
}
