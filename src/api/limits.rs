//! Default and maximum sizes of responses.

/// Points of a line over time, unless it is said how many.
pub const HISTORY_POINTS: u16 = 300;

/// Rows that answer a question, unless it is said how many.
pub const SQL_ROWS: u32 = 1000;

/// And at most.
pub const SQL_ROWS_MOST: u32 = 10_000;
