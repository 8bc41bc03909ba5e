//! Keeps a statically linked glibc from loading the modules that `/etc/nsswitch.conf` names.
//!
//! Such a module brings the system's own glibc into the process. If that has another version, the
//! first lookup of a name crashes. `tests/packages/names` shows it.

/// Lets glibc look up names only in the files in `/etc` and by DNS, which it has built in. Call it
/// before any lookup.
pub fn use_only_built_in() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    for (database, sources) in [
        (c"hosts", c"files dns"),
        (c"passwd", c"files"),
        (c"group", c"files"),
        (c"services", c"files"),
    ] {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            /// Declared in `<nss.h>`. It fails only for an unknown database, or without memory.
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }
        // SAFETY: both texts end in a zero, and live as long as the process. glibc only reads them.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}
