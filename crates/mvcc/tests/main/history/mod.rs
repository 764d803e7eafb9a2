//! Reads by time, the archive and usage, with engines in memory.

mod archive;
mod fixture;
mod pages;
mod random;
mod time;
mod usage;
