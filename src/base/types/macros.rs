//! Macros that declare forwarding methods, components and enums with names.

/// Defines public methods that call the methods of the same names on a field.
///
/// ```text
/// forward! {
///     Owner => inner;
///     fn len(&self) -> usize;
/// }
/// ```
///
/// This defines `Owner::len`, which returns `self.inner.len()`.
#[macro_export]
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

/// Defines a struct, and a constructor `new` that returns it in an `Arc`.
///
/// The parentheses list the parameters of `new`, and each field is followed by its initial value.
/// The declaration thus shows which fields are the struct's own state, and which are passed in.
///
/// ```text
/// component! {
///     struct Counter(db: &Arc<Database>) {
///         db: Arc<Database> = Arc::clone(db),
///         count: AtomicU64 = AtomicU64::new(0),
///     }
/// }
/// ```
#[macro_export]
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
///
/// ```text
/// named_enum! {
///     enum Role {
///         Leader = "leader",
///         Follower = "follower",
///     }
///     const ALL: [Self; 2];
/// }
/// ```
#[macro_export]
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

pub use {component, forward, named_enum};
