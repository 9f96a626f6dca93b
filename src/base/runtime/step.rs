//! The result of an operation that either finishes or must wait for a future.

use futures_util::future::BoxFuture;

/// The progress of an operation that may have to wait for a backend.
pub enum Step<T, E> {
    /// The operation completed with this result.
    Done(T),
    /// Await this future, then repeat the call. An error from the future fails the operation.
    /// Waiting occupies no thread, and dropping the future abandons only the wait.
    Wait(BoxFuture<'static, Result<(), E>>),
}

impl<T, E> Step<T, E> {
    /// Boxes `future` into a [`Step::Wait`].
    pub fn wait(future: impl Future<Output = Result<(), E>> + Send + 'static) -> Self {
        Self::Wait(Box::pin(future))
    }
}

impl<T, E> Step<Step<T, E>, E> {
    /// Merges two nested steps. The result is done only if both are.
    pub fn flatten(self) -> Step<T, E> {
        match self {
            Self::Done(inner) => inner,
            Self::Wait(wait) => Step::Wait(wait),
        }
    }
}

impl<T, E> std::fmt::Debug for Step<T, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Done(_) => "Done",
            Self::Wait(_) => "Wait",
        })
    }
}
