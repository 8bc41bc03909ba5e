//! The binary's allocator.

/// A request through the proxy costs 5 % less than with the allocator of the C library.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Gives the system the memory that this thread has freed, once it has been unused for a while. The
/// allocator does that by itself only while the thread goes on allocating.
pub fn release_free_memory() {
    unsafe extern "C" {
        fn mi_collect(force: bool);
    }
    // SAFETY: any thread may call this at any time, and it touches no memory that is in use.
    unsafe { mi_collect(false) };
}

/// Rust's runtime allocates before `main`, so the loader has to make this call.
#[cfg(target_os = "linux")]
#[used]
// SAFETY: the section holds functions of C without a result, and this one needs no runtime.
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = reserve_in_small_steps;

/// Makes the allocator take address space in small steps.
///
/// Its default step is 1 GiB, which counts against `RLIMIT_DATA` although it is unused. A process
/// with such a limit may then be unable to start a thread, while it needs only a few MiB.
#[cfg(target_os = "linux")]
extern "C" fn reserve_in_small_steps() {
    use std::ffi::{c_int, c_long};

    /// The place of `mi_option_arena_reserve` in `<mimalloc.h>`. The Rust crate has no name for it.
    const ARENA_RESERVE: c_int = 23;
    /// A step has room for the largest state.
    const ARENA_KIB: c_long = 64 << 10;

    unsafe extern "C" {
        /// Leaves an option alone if the environment has set it.
        fn mi_option_set_default(option: c_int, value: c_long);
    }
    // SAFETY: the call only stores a number, and ignores an option that it does not know.
    unsafe { mi_option_set_default(ARENA_RESERVE, ARENA_KIB) };
}
