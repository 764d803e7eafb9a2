//! Failpoints: named places in the code where a test build can end the process, wait, or fail on command.
//!
//! A crate declares its failpoints with [`failpoints!`](crate::failpoints!) and passes them with [`Point::hit`]. Without the feature `failpoints`
//! they compile to nothing. With it, they call a handler that the test program sets: see
//! docs/development/testing.md.
//!
//! ```
//! mod failpoints {
//!     stentor_conventions::failpoints! {
//!         /// The data was not written to disk yet.
//!         pub BEFORE_SAVE = "beforeSave";
//!     }
//! }
//!
//! fn save() -> Result<(), String> {
//!     // A test can make this fail.
//!     if let Some(message) = failpoints::BEFORE_SAVE.hit_value() {
//!         return Err(message);
//!     }
//!     Ok(())
//! }
//! assert_eq!(save(), Ok(()));
//! ```

/// Decides what happens at the failpoint with a given name.
#[cfg(feature = "failpoints")]
pub trait Handler: Sync {
    /// Called by [`Point::hit`].
    fn hit(&self, name: &str);

    /// Called by [`Point::hit_value`].
    fn hit_value(&self, name: &str) -> Option<String>;
}

/// The handler of this process. Failpoints do nothing until it is set.
#[cfg(feature = "failpoints")]
pub static HANDLER: std::sync::OnceLock<&dyn Handler> = std::sync::OnceLock::new();

/// A failpoint with its name.
#[derive(Debug)]
pub struct Point(pub &'static str);

impl Point {
    /// Passes the failpoint.
    #[inline(always)]
    pub fn hit(&self) {
        #[cfg(feature = "failpoints")]
        if let Some(handler) = HANDLER.get() {
            handler.hit(self.0);
        }
    }

    /// Passes the failpoint. If it returns a message, the caller must fail with it.
    #[inline(always)]
    pub fn hit_value(&self) -> Option<String> {
        #[cfg(feature = "failpoints")]
        if let Some(handler) = HANDLER.get() {
            return handler.hit_value(self.0);
        }
        None
    }
}

/// Declares the failpoints of a crate with their visibility, and a list of their names, `ALL`.
#[macro_export]
macro_rules! failpoints {
    ($($(#[$attribute:meta])* $visibility:vis $name:ident = $text:literal;)*) => {
        $($(#[$attribute])* $visibility static $name: $crate::failpoints::Point = $crate::failpoints::Point($text);)*

        /// The names of all failpoints of this crate.
        pub const ALL: &[&str] = &[$($text),*];
    };
}
