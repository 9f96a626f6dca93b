//! Keeps a released method on a type whose work a field does.

/// Defines public methods that call the methods of the same names on a field.
macro_rules! forward {
    ($owner:ty => $field:ident $(.$inner:ident)?;) => {};
    (
        $owner:ty => $field:ident $(.$inner:ident)?;
        $(#[$attribute:meta])*
        fn $name:ident(&self $(, $argument:ident: $kind:ty)* $(,)?) $(-> $result:ty)?;
        $($rest:tt)*
    ) => {
        impl $owner {
            $(#[$attribute])*
            #[inline]
            pub fn $name(&self $(, $argument: $kind)*) $(-> $result)? {
                self.$field$(.$inner)?.$name($($argument),*)
            }
        }
        forward! { $owner => $field $(.$inner)?; $($rest)* }
    };
}

pub(crate) use forward;
