//! Failpoints: named places in the code where a test build can end the process, wait, or fail on command.
//!
//! A crate declares its failpoints with [`points!`] and passes them with [`Point::hit`]. Without the feature `active`
//! they compile to nothing. With it, a failpoint does what its *terms* say. Terms are set over HTTP or by an
//! environment variable, using the protocol of Go's gofail: see docs/development/testing.md.
//!
//! ```
//! mod failpoints {
//!     stentor_failpoints::points! {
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

#[cfg(any(test, feature = "active"))]
mod error;
#[cfg(any(test, feature = "active"))]
mod http;
#[cfg(not(any(test, feature = "active")))]
mod idle;
#[cfg(any(test, feature = "active"))]
mod point;
#[cfg(any(test, feature = "active"))]
mod registry;
#[cfg(any(test, feature = "active"))]
mod terms;

#[cfg(any(test, feature = "active"))]
pub use error::Error;
#[cfg(any(test, feature = "active"))]
pub use http::serve;
#[cfg(not(any(test, feature = "active")))]
pub use idle::Point;
#[cfg(any(test, feature = "active"))]
pub use point::{Point, sleep_by};
#[cfg(any(test, feature = "active"))]
pub use registry::Registry;

/// Declares the failpoints of a crate with their visibility, and a list of them named `ALL`.
#[macro_export]
macro_rules! points {
    ($($(#[$attribute:meta])* $visibility:vis $name:ident = $text:literal;)*) => {
        $($(#[$attribute])* $visibility static $name: $crate::Point = $crate::Point::new($text);)*

        /// Every failpoint of this crate. Used only by builds with active failpoints.
        // Used only by builds with active failpoints.
        #[allow(dead_code, unreachable_pub)]
        pub static ALL: &[&$crate::Point] = &[$(&$name),*];
    };
}
