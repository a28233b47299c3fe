//! The commands that show and limit the usage.

use super::Case;

pub(super) const CASES: &[Case] = &[
    (
        "du",
        |stage| {
            let table = stage.ok(&["du", "stage/"]);
            assert!(table.starts_with("SIZE") && table.contains("  stage/a\n"), "{table}");
        },
        |stage| stage.fails(1, &["du", "--snapshot", &stage.path("missing")], "missing"),
    ),
    (
        "top",
        |stage| {
            let report = stage.ok(&["top", "--duration", "50ms"]);
            assert!(report.starts_with("3 members, 0.05 s: "), "{report}");
        },
        |stage| stage.fails_nowhere(&["top"]),
    ),
    (
        "quota set",
        |stage| {
            let line = stage.ok(&["quota", "set", "stage/", "1GiB", "--per-child"]);
            assert_eq!(line, "quota of stage/ (per child): 1.0 GiB\n");
        },
        |stage| stage.fails(2, &["quota", "set", "stage/", "0"], "quota remove"),
    ),
    (
        "quota list",
        |stage| assert!(stage.ok(&["quota", "list"]).contains("\nstage/  per child  1.0 GiB")),
        |stage| stage.fails_nowhere(&["quota", "list"]),
    ),
    (
        "quota remove",
        |stage| assert!(stage.ok(&["quota", "remove", "stage/", "--per-child"]).ends_with("removed\n")),
        |stage| stage.fails(3, &["quota", "remove", "stage/"], "quota not found"),
    ),
];
