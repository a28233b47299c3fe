//! Black-box tests of the state machine: model checks, rules, watches and snapshots.

mod backends;
mod batches;
mod browsing;
mod compression;
#[cfg(debug_assertions)]
mod costs;
mod counts;
mod etcd_format;
mod formats;
mod gaps;
mod installation;
mod lists;
mod many_keys;
mod model;
mod observed;
mod pins;
mod property;
mod rules;
mod snapshots;
mod support;
mod usage;
mod users;
mod watches;
