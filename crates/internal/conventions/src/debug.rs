/// Implements `Debug` with only the listed fields, for types that also hold secrets, closures or connections.
///
/// `debug_fields!(Get { at, key: request.key })` shows `self.at`, and `self.request.key` as `key`.
#[macro_export]
macro_rules! debug_fields {
    ($type:ident $(<$($param:tt $(: $bound:ident)?),+>)? { $($name:ident $(: $($path:tt).+)?),* $(,)? }) => {
        impl $(<$($param $(: $bound)?),+>)? std::fmt::Debug for $type $(<$($param),+>)? {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($type))
                    $(.field(stringify!($name), $crate::debug_fields!(@value self $name $($($path)+)?)))*
                    .finish_non_exhaustive()
            }
        }
    };
    (@value $self:ident $name:ident) => { &$self.$name };
    (@value $self:ident $name:ident $($path:tt)+) => { &$self$(.$path)+ };
}
