//! Returns the heap's free pages to the kernel.

/// Releases the free pages of all arenas. On its own, glibc only shortens an arena, which a single
/// allocation at its end prevents.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "neither rustix nor nix wraps malloc_trim")]
pub fn trim_heap() {
    // SAFETY: the call takes no pointers, and locks each arena. It cannot fail.
    unsafe { libc::malloc_trim(0) };
}

/// Other C libraries have no such call.
#[cfg(not(target_env = "gnu"))]
pub fn trim_heap() {}
