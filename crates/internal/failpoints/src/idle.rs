//! No-op failpoints for normal builds.

/// A failpoint: a place in the code where a test build can inject a fault. In this build it does nothing.
#[derive(Debug)]
pub struct Point;

impl Point {
    /// Creates a failpoint with this name.
    pub const fn new(_: &'static str) -> Point {
        Point
    }

    /// Passes the failpoint.
    #[inline(always)]
    pub fn hit(&self) {}

    /// Passes the failpoint. If it returns a message, the caller must fail with it.
    #[inline(always)]
    pub fn hit_value(&self) -> Option<String> {
        None
    }
}
