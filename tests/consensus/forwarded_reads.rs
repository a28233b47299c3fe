//! A member sends only its own ReadIndex requests. The transport rejects a message with another sender, together with its batch.

use metcd_core::consensus::Input;
use raft::eraftpb::MessageType;

use crate::harness::Cluster;

#[test]
fn rule_27_former_leader_drops_a_late_read_index_request() {
    let mut cluster = Cluster::led_by(1, &[1, 2, 3]);
    cluster.member(3).core.step(Input::Read(7));
    let mut messages = cluster.member(3).core.drain().messages;
    let late = messages.pop().filter(|message| message.get_msg_type() == MessageType::MsgReadIndex);
    cluster.member(1).core.step(Input::TransferLeader(2));
    cluster.tick(2);
    assert_eq!(cluster.view(1).leader, Some(2));
    assert_eq!(
        cluster.sent_by(2, MessageType::MsgReadIndexResp).len(),
        1,
        "member 3 has repeated its request"
    );

    cluster.member(1).core.step(Input::Message(late.unwrap()));
    assert_eq!(cluster.member(1).core.drain().messages, []);
}
