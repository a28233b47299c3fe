//! Tests of the HTTP API against a single-member server on loopback. Requests are written as bytes, so that no client library normalizes a
//! path or adds a header.

#![allow(clippy::disallowed_methods, reason = "processes are polled, with a deadline")]

mod support;

mod auth;
mod browsing;
mod caching;
mod container;
mod conventions;
mod costs;
mod etcd;
mod exhausted;
mod first_mistakes;
mod history;
mod keys;
mod leases;
mod locks;
mod memory;
mod monitoring;
mod observability;
mod openapi;
mod operations;
mod probes;
mod ranges;
mod rejections;
mod schema;
mod transactions;
mod usage;
mod watches;
