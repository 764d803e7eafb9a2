//! Tests of the faults, and of the client's controllers with them.

mod controller;
mod faults;
