//! Files that etcd can write and metcd does not, and unusable files.

use metcd_storage::snapshot::etcd::bbolt::Writer;
use prost::encoding::{bytes, uint64};

use super::*;

pub(super) type Pair = (Vec<u8>, Vec<u8>);

/// Returns a database without a checksum.
pub(super) fn database(page_bytes: usize, buckets: &[(&'static str, &[Pair])]) -> Vec<u8> {
    let mut writer = Writer::new(page_bytes);
    for (name, records) in buckets {
        records.iter().for_each(|(key, value)| writer.put(key, value));
        writer.end_bucket(name);
    }
    [writer.finish().meta_pages(), writer.take_pages()].concat()
}

fn at(revision: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat()
}

fn version(key: &str, created: u64, revision: u64, version: u64, lease: u64) -> Pair {
    let mut record = Vec::new();
    bytes::encode(1, &key.as_bytes().to_vec(), &mut record);
    for (tag, number) in [(2, created), (3, revision), (4, version), (6, lease)] {
        uint64::encode(tag, &number, &mut record);
    }
    (at(revision), record)
}

fn deletion(key: &str, revision: u64) -> Pair {
    ([at(revision), b"t".to_vec()].concat(), version(key, 0, 0, 0, 0).1)
}

fn compaction(finished: u64, scheduled: u64) -> Vec<Pair> {
    vec![
        ("finishedCompactRev".into(), at(finished)),
        ("scheduledCompactRev".into(), at(scheduled)),
    ]
}

fn with(keys: &[Pair], meta: &[Pair]) -> Result<(Summary, Node), EtcdFileError> {
    import(database(4096, &[("key", keys), ("meta", meta)]))
}

fn revisions(node: &Node) -> Vec<u64> {
    history(node).iter().map(|entry| entry.kv.mod_revision).collect()
}

#[test]
fn interrupted_compaction_is_completed() {
    let keys = [
        version("a", 2, 3, 2, 0),
        version("b", 4, 4, 1, 0),
        version("a", 2, 5, 3, 0),
        deletion("b", 6),
        version("a", 2, 7, 4, 0),
    ];
    let (summary, node) = with(&keys, &compaction(3, 6)).unwrap();
    assert_eq!((summary.revision, summary.compacted_revision, summary.keys), (7, 6, 1));
    assert_eq!(revisions(&node), [5, 7]);
    assert!(
        !summary.has_checksum && summary.warnings[0].contains("If etcd crashed"),
        "{summary:?}"
    );
    // Only etcd 3.6 and later always retain the deletions of the compacted revision.
    assert!(node.reader().watch(everything(false), 5).is_err());
    let meta = [compaction(3, 6), vec![("storageVersion".into(), "3.7.0".into())]].concat();
    let (_, node) = with(&keys, &meta).unwrap();
    let events = drain(&mut node.reader().watch(everything(false), 5).unwrap());
    assert_eq!(events.iter().map(|events| events.revision).collect::<Vec<_>>(), [6, 7]);
}

#[test]
fn records_without_a_key_change_only_set_the_revision() {
    // `etcdutl snapshot restore --bump-revision` writes the empty record.
    for last in [(at(1000), Vec::new()), deletion("missing", 1000)] {
        let (summary, node) = with(&[version("a", 2, 2, 1, 0), last], &[]).unwrap();
        assert_eq!((summary.revision, summary.keys, revisions(&node)), (1000, 1, vec![2]));
        let (_, mut again) = import(export(&node)).unwrap();
        assert_eq!((again.put(b"b", b"").revision, revisions(&again)), (1001, vec![2, 1001]));
    }
}

#[test]
fn key_of_a_missing_lease_is_detached() {
    let (_, node) = with(&[version("a", 2, 2, 1, 7), version("a", 2, 3, 2, 7)], &[]).unwrap();
    assert_eq!(history(&node).iter().map(|entry| entry.kv.lease).collect::<Vec<_>>(), [7, 0]);
    assert_eq!(node.reader().hash(None).unwrap().1, node.reader().recompute_hash(3).unwrap());
}

#[test]
fn digest_depends_on_the_content_and_not_on_the_pages() {
    let digest = |page_bytes, keys: &[Pair]| import(database(page_bytes, &[("key", keys)])).unwrap().0.digest;
    let keys = [version("a", 2, 2, 1, 0), deletion("a", 3)];
    assert_eq!(digest(4096, &keys), digest(65536, &keys));
    assert_ne!(digest(4096, &keys), digest(4096, &[version("b", 2, 2, 1, 0), deletion("b", 3)]));
}

#[test]
fn content_that_forms_no_state_is_rejected() {
    let newer = [("storageVersion".into(), "3.8.0".into())];
    let first = version("a", 2, 2, 1, 0);
    for (found, expected) in [
        (
            with(&[first.clone(), version("a", 2, 4, 3, 0)], &[]),
            "the key `a` at revision 4 does not follow",
        ),
        (with(&[(at(3), first.1.clone())], &[]), "a record of revision 3 is invalid"),
        (with(&[first.clone(), deletion("a", 2)], &[]), "have the same position"),
        (with(&[(b"short".to_vec(), first.1)], &[]), "a revision cannot be decoded"),
        (
            with(&[version(&"k".repeat(4097), 2, 2, 1, 0)], &[]),
            "has 4097 bytes, and metcd allows 4096",
        ),
        (with(&[], &newer), "storage version \"3.8.0\""),
        (import(database(4096, &[("other", &[])])), "has no bucket `key`"),
    ] {
        let error = found.err().expect(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
    let longest = "\0".repeat(metcd_server::api::MAX_KEY_BYTES);
    assert_eq!(with(&[version(&longest, 2, 2, 1, 0)], &[]).unwrap().0.keys, 1);
}

#[test]
fn truncated_or_altered_snapshot_is_rejected() {
    let mut node = Node::at_level(FEATURE_LEVEL);
    node.put(b"a", &[7; 9000]);
    let file = export(&node);
    let is_corrupted = |file: Vec<u8>| matches!(import(file), Err(EtcdFileError::Corrupt(_)));
    for length in (0..file.len() - 32).step_by(32).chain(file.len() - 31..file.len()) {
        assert!(is_corrupted(file[..length].to_vec()), "{length} bytes");
    }
    for at in (0..file.len()).step_by(97).chain([file.len() - 1]) {
        let mut altered = file.clone();
        altered[at] ^= 0x10;
        assert!(is_corrupted(altered), "byte {at}");
    }
}
