//! Compares `stentorctl` with etcdctl on real servers, and tests features that only Stentor has.
//!
//! Environment variables contain the paths of the programs: STENTOR_TEST_ETCD, STENTOR_TEST_ETCD_37 or
//! STENTOR_TEST_ETCD_35 (etcd server), STENTOR_TEST_ETCDCTL_34, _35, _36 and _37, and STENTOR_TEST_SERVER (Stentor).
//! Tests without their program report that they are skipped. If versions of etcdctl differ, the newest one is the
//! reference.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod accounts;
mod compare;
mod failover;
mod guide;
mod harness;
mod history;
mod locks;
mod members;
mod read_only;
mod stentor_only;
mod steps;
mod watchers;
mod watches;
