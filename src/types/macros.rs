//! Macros that declare forwarding methods, components and enums with names.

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

/// Defines a shared struct and its constructor `new`, which takes the arguments in parentheses.
/// Each field shows whether it is the component's own state or comes from another.
macro_rules! component {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident($($argument:ident: $source:ty),* $(,)?) {
            $($(#[$about:meta])* $access:vis $field:ident: $kind:ty = $value:expr,)*
        }
    ) => {
        $(#[$attribute])*
        $visibility struct $name {
            $($(#[$about])* $access $field: $kind,)*
        }

        impl $name {
            pub fn new($($argument: $source),*) -> std::sync::Arc<Self> {
                std::sync::Arc::new(Self { $($field: $value,)* })
            }
        }
    };
}

/// Defines an enum with a name for each variant, which `as_str` returns. An optional constant lists
/// the variants in order.
macro_rules! named_enum {
    (
        $(#[$($attribute:tt)*])*
        $visibility:vis enum $name:ident {
            $($(#[$($about:tt)*])* $variant:ident = $text:literal,)*
        }
        $($access:vis const ALL: $all:ty;)?
    ) => {
        $(#[$($attribute)*])*
        $visibility enum $name {
            $($(#[$($about)*])* $variant,)*
        }

        impl $name {
            named_enum!(@all [$(Self::$variant),*] $(, $access const $all)?);

            /// Returns the variant's name. Names are stored and printed, so they never change.
            $visibility fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }
    };
    (@all $variants:expr $(, $access:vis const $all:ty)?) => {
        $(#[doc = "Every variant, in the order of declaration."] $access const ALL: $all = $variants;)?
    };
}

pub(crate) use {component, forward, named_enum};
