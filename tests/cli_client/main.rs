//! End-to-end tests of the client commands against real servers on loopback ports.

mod backup;
mod certificates;
mod client_certificates;
mod cluster;
mod consent;
mod conventions;
mod coordination;
mod drop_in;
mod encodings;
mod etcd_mode;
mod etcd_snapshots;
mod every_command;
mod foreign_certificates;
mod from_etcd;
mod import;
mod keys;
mod kine;
mod launcher;
mod library;
mod load;
mod lock_command;
mod logs;
#[path = "../common/noise.rs"]
mod noise;
mod permissions;
#[path = "../common/ports.rs"]
mod ports;
#[path = "../common/program.rs"]
mod program;
mod remedies;
mod secure;
mod settings;
mod shell;
mod sockets;
mod support;
mod tables;
mod terminal;
mod typing;
mod undo;
mod variables;
