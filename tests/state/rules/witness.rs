//! The state of a witness, and the effect of a witness on its peers.

use metcd_core::state::{Record, facts, level};

use super::members::{addition, conf_state};
use super::*;

fn update(id: u64, edit: impl FnOnce(&mut MemberUpdate)) -> Body {
    let mut update = MemberUpdate {
        id,
        ..MemberUpdate::default()
    };
    edit(&mut update);
    Body::MemberUpdate(update)
}

fn witness() -> Node {
    let mut node = Node::new();
    node.state.make_witness().unwrap();
    node
}

fn install(node: &mut Node, records: Vec<Record>) -> Result<(), StateError> {
    let mut batch = WriteBatch::default();
    for Record { table, key, value } in records {
        batch.put(table, key, value);
    }
    node.state.begin_replacement();
    node.store.clear().unwrap();
    node.store.write(batch).unwrap();
    node.state.reload()
}

#[test]
fn witness_applies_only_member_updates() {
    let mut node = witness();
    assert!(
        node.apply(&payload(1, 1, 1, vec![command(9, Body::Put(put(b"a", b"1")))]))
            .is_empty()
    );
    node.run(update(2, |update| update.name = Some("two".into())));
    assert_eq!((node.value(b"a"), node.reader().members()[1].name.as_str()), (None, "two"));
}

#[test]
fn witness_discards_the_keys_of_a_complete_snapshot() {
    let (mut leader, mut node) = (Node::new(), witness());
    leader.put(b"a", b"1");
    install(&mut node, leader.records()).unwrap();
    let mut view = leader.reader().witness_view().unwrap();
    assert_eq!(Some(node.records()), view.next_records(usize::MAX).unwrap());
    assert_eq!((node.value(b"a"), node.state.applied()), (None, leader.state.applied()));
    assert_eq!(node.reader().members(), leader.reader().members());
    assert_eq!(node.reader().boots(), leader.reader().boots());
}

#[test]
fn state_of_a_witness_never_becomes_the_state_of_a_data_member() {
    assert!(install(&mut Node::new(), witness().records()).is_err());
    assert!(witness().state.force_new_cluster(5, &[member(1)], 0).is_err());
}

#[test]
fn witness_of_a_new_cluster_gets_no_boot_ids_of_the_old_cluster() {
    let (mut old, mut node) = (Node::new(), witness());
    old.put(b"a", b"1");
    assert!(!old.reader().boots().is_empty());
    old.state.force_new_cluster(5, &[member(1), member(2), member(3)], 0).unwrap();
    let mut view = old.reader().witness_view().unwrap();
    install(&mut node, view.next_records(usize::MAX).unwrap().unwrap()).unwrap();
    assert!(node.reader().boots().is_empty(), "the members would stop as older copies");
}

#[test]
fn outdated_url_on_a_witness_does_not_reject_a_new_member() {
    let mut node = witness();
    // The peers have rejected this update, for example because its caller lost a permission.
    node.run(update(2, |update| update.peer_url = Some(member(4).peer_url)));
    let add = addition(member(4));
    assert_eq!(node.change(&add, conf_state(&[1, 2, 3], &[4], &[])), Ok(Success::Done));
}

#[test]
fn different_hashes_of_a_pair_are_a_disagreement() {
    let mut node = Node::at_level(level::THIRD);
    for (member, hash) in [(1, b"this"), (2, b"that")] {
        let (index, hash) = (10_000, Bytes::from_static(hash));
        node.run(Body::HashReport(HashReport { member, index, hash }));
    }
    assert_eq!(node.reader().disagreement(), None, "the third report can decide");
    let publish = update(3, |update| update.witness = true);
    assert_eq!(facts::level(&command(1, publish.clone())), level::THIRD);
    node.run(publish);
    assert!(node.reader().disagreement().is_some());
}
