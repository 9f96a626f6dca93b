//! The metrics that the history records, and their units.

use cairnfs_base::types::macros::named_enum;

named_enum! {
    /// The unit of a metric.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Unit {
        /// A number of items.
        Count = "count",
        /// A size in bytes.
        Bytes = "bytes",
        /// A duration in milliseconds.
        Milliseconds = "ms",
        /// Calls per minute.
        PerMinute = "per_minute",
        /// Cost per month, in the currency of the backends' prices.
        PerMonth = "per_month",
    }
}

/// Declares each metric once: variant, stable name, unit, meaning.
macro_rules! metrics {
    ($($variant:ident, $name:literal, $unit:ident, $help:literal;)*) => {
        /// A metric recorded over time. Names are persisted and must never change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Metric {
            $(#[doc = $help] $variant,)*
        }

        impl Metric {
            /// All metrics known to this version.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name used in JSON and Parquet.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns the metric's unit.
            #[must_use]
            pub fn unit(self) -> Unit {
                match self { $(Self::$variant => Unit::$unit,)* }
            }

            /// Returns a human-readable description.
            #[must_use]
            pub fn help(self) -> &'static str {
                match self { $(Self::$variant => $help,)* }
            }
        }
    };
}

metrics! {
    Files, "files", Count, "files";
    FileBytes, "file_bytes", Bytes, "total size of files";
    BelowMin, "below_min", Count, "pins with fewer copies than their policy's minimum";
    BelowTarget, "below_target", Count, "pins with at least the minimum but fewer than the target number of copies";
    Queue, "queue", Count, "pins waiting for replication";
    BackendBytes, "backend_bytes", Bytes, "space that the volume uses on a backend";
    BackendFreeBytes, "backend_free_bytes", Bytes, "free space on a backend, if it reports it";
    BackendReadMs, "backend_read_ms", Milliseconds, "average read latency of a backend";
    BackendErrors, "backend_errors", PerMinute, "failed backend calls";
    Cost, "cost", PerMonth, "cost of all copies at the backends' prices";
}

impl Metric {
    /// Parses a name returned by [`Metric::as_str`]. Returns `None` for a metric from a newer
    /// version.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|metric| metric.as_str() == name)
    }
}
