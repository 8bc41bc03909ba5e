//! How errors look if a program's `main` returns them. Rust prints them by `Debug` then, so `Debug`
//! is the sentence.

/// Implements `Debug` as the error's text with its causes.
macro_rules! debug_as_text {
    ($($error:ty),+ $(,)?) => {
        $(impl std::fmt::Debug for $error {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&mandoline_core::model::user_error::chain(self))
            }
        })+
    };
}
pub(crate) use debug_as_text;
