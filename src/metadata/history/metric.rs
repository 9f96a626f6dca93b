//! The metrics that the history records, and their units.

/// What a number counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// Things.
    Count,
    /// Bytes.
    Bytes,
    /// Milliseconds.
    Milliseconds,
    /// Calls in a minute.
    PerMinute,
    /// Money a month, as the backends' prices have it.
    PerMonth,
}

impl Unit {
    /// As in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Count => "count",
            Self::Bytes => "bytes",
            Self::Milliseconds => "ms",
            Self::PerMinute => "per_minute",
            Self::PerMonth => "per_month",
        }
    }
}

/// Declares each metric once: variant, stable name, unit, meaning.
macro_rules! metrics {
    ($($variant:ident, $name:literal, $unit:ident, $help:literal;)*) => {
        /// What is measured over time. Names are stored: none is ever changed.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Metric {
            $(#[doc = $help] $variant,)*
        }

        impl Metric {
            /// All that this version knows.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// As in JSON and Parquet.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// What it counts.
            #[must_use]
            pub fn unit(self) -> Unit {
                match self { $(Self::$variant => Unit::$unit,)* }
            }

            /// What it means, for people.
            #[must_use]
            pub fn help(self) -> &'static str {
                match self { $(Self::$variant => $help,)* }
            }
        }
    };
}

metrics! {
    Files, "files", Count, "files";
    FileBytes, "file_bytes", Bytes, "bytes of files";
    BelowMin, "below_min", Count, "contents with fewer copies than the minimum of their policies";
    BelowTarget, "below_target", Count, "contents with the minimum of copies and fewer than wanted";
    Queue, "queue", Count, "contents that wait for copies";
    BackendBytes, "backend_bytes", Bytes, "bytes of the volume at a backend";
    BackendFreeBytes, "backend_free_bytes", Bytes, "bytes that a backend has room for, where it says so";
    BackendReadMs, "backend_read_ms", Milliseconds, "how long a read at a backend takes, on average";
    BackendErrors, "backend_errors", PerMinute, "calls to a backend that failed";
    Cost, "cost", PerMonth, "what all copies cost, by the backends' prices";
}

impl Metric {
    /// The reverse of [`Metric::as_str`]; `None` for one of a newer version.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|metric| metric.as_str() == name)
    }
}
