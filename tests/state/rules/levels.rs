//! Mixed-release clusters. Feature levels above this build's level are simulated.

use metcd_storage::snapshot::{SnapshotError, SnapshotReader, SnapshotWriter};

use super::members::{conf_state, removal};
use super::*;

fn node(level: u32) -> Node {
    Node::of_release(level, Arc::new(MemoryStore::new()), &[1, 2, 3])
}

fn advertise(id: u64, level: u32) -> Body {
    Body::MemberUpdate(MemberUpdate {
        id,
        feature_level: Some(level),
        ..MemberUpdate::default()
    })
}

#[test]
fn the_clusters_feature_level_is_the_lowest_of_all_members_and_never_falls() {
    let mut node = node(4);
    node.run(advertise(1, 3));
    node.run(advertise(2, 2));
    assert_eq!(node.reader().feature_level(), 1);
    node.run(advertise(3, 4));
    assert_eq!(node.reader().feature_level(), 2);
    node.run(advertise(3, 1));
    assert_eq!(node.reader().feature_level(), 2);
}

#[test]
fn state_and_snapshots_stay_compatible_until_all_members_are_upgraded() {
    let (mut older, mut newer) = (node(1), node(2));
    for node in [&mut older, &mut newer] {
        node.run(advertise(1, 2));
        node.run(advertise(2, 2));
        node.put(b"k", b"v");
    }
    // The records include the meta record, whose digest members compare.
    assert_eq!(older.records(), newer.records());
    let head = |node: &Node| SnapshotWriter::new(node.state.snapshot_view()).next_chunk().unwrap().unwrap();
    assert_eq!(head(&older), head(&newer));
    assert!(SnapshotReader::new_as(&head(&newer)[..], 1).is_ok());

    newer.run(advertise(3, 2));
    assert_eq!(newer.reader().feature_level(), 2);
    let rejected = SnapshotReader::new_as(&head(&newer)[..], 1).err().unwrap();
    assert!(matches!(rejected, SnapshotError::TooNew { found: 2, own: 1 }), "{rejected}");
    assert!(SnapshotReader::new_as(&head(&newer)[..], 2).is_ok());
    // The first release reads this field first and rejects any value other than 1.
    let record = newer.store.get(metcd_core::kv_store::Table::Meta, b"state").unwrap().unwrap();
    assert_eq!(record[..2], [0x08, 2]);
    assert!(matches!(
        State::open_as(newer.store.clone(), 1).err(),
        Some(StateError::NewerState { level: 2, own: 1 })
    ));
}

/// A compaction before level 2 includes the events of the compacted revision, which some members may already have deleted.
#[test]
fn compaction_keeps_the_semantics_of_its_feature_level() {
    let mut node = node(2);
    let revision = node.put(b"k", b"v").revision;
    node.run(Body::Compact(Compact { revision }));
    (1..=3).for_each(|id| drop(node.run(advertise(id, 2))));
    assert_eq!(node.reader().feature_level(), 2);
    let from = |node: &Node, revision| node.reader().watch(crate::support::everything(false), revision - 1).is_ok();
    assert!(!from(&node, revision) && from(&node, revision + 1));
    let revision = node.put(b"k", b"v").revision;
    node.run(Body::Compact(Compact { revision }));
    assert!(from(&node, revision));
}

#[test]
fn member_stops_if_the_cluster_level_exceeds_its_build() {
    let mut node = node(1);
    for id in [1, 2] {
        node.run(advertise(id, 2));
    }
    let last = payload(1, 1, 9, vec![command(9, advertise(3, 2))]);
    let stopped = node.state.apply(&[entry(node.next_index(), 9_000, &last)]).unwrap_err();
    assert!(matches!(stopped, StateError::NewerState { level: 2, own: 1 }), "{stopped}");
}

/// In a two-member cluster, the removed leader may run the older release. The remaining member may not know of the removal yet and still
/// needs its vote.
#[test]
fn removed_member_continues_after_the_cluster_level_rises() {
    let mut node = node(1);
    node.state.set_member(1);
    node.run(advertise(2, 2));
    let remove = removal(1);
    node.change(&remove, conf_state(&[2, 3], &[], &[])).unwrap();
    let last = payload(2, 1, 1, vec![command(1, advertise(3, 2))]);
    assert!(node.state.apply(&[entry(node.next_index(), 9_000, &last)]).is_ok());
    assert_eq!(node.reader().feature_level(), 2);
}

#[test]
fn command_with_unknown_fields_stops_the_member() {
    let mut node = node(1);
    let mut put = Put::encode_to_vec(&put(b"k", b"v"));
    prost::encoding::bool::encode(99, &true, &mut put);
    let mut body = Vec::new();
    prost::encoding::uint64::encode(1, &1, &mut body);
    prost::encoding::bytes::encode(10, &put, &mut body);
    let mut data = payload(1, 1, 1, Vec::new()).encode_to_vec();
    prost::encoding::bytes::encode(5, &body, &mut data);
    let known = EntryPayload::decode(&data[..]).unwrap();
    assert!(
        matches!(&known.commands[0].body, Some(Body::Put(put)) if put.key == "k"),
        "it can be read"
    );
    let mut entry = entry(2, 1, &known);
    entry.data = data.into();
    let stopped = node.state.apply(&[entry]).unwrap_err();
    assert!(matches!(stopped, StateError::UnknownFields { index: 2 }), "{stopped}");
    assert_eq!(node.value(b"k"), None);
}
