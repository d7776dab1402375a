//! Makes glibc's allocator give freed memory back to the kernel. Other allocators are left as they are.
#![allow(unsafe_code)]

/// The broker's target memory size (working size) in bytes above which huge pages waste too little
/// to matter, and the malloc thresholds stop growing.
const SMALL: u64 = 1 << 30;
/// glibc's initial `mmap` and trim thresholds in bytes, before it raises them dynamically.
const LOW_THRESHOLD: u64 = 128 << 10;

/// Tunes the allocator for a broker that should stay within `working_size` bytes.
///
/// By default, one large allocation permanently raises glibc's thresholds. Each thread's heap then
/// keeps up to 64 MiB free at its top, which not even [`trim`] returns, and a vector of up to 32
/// MiB is copied when it grows. Before that, the thresholds are so low that most read buffers get
/// new pages from the kernel.
pub fn tune(working_size: u64) {
    // With huge pages, each thread's stack and heap would take 2 MiB at least.
    if working_size <= SMALL
        && let Err(error) = rustix::thread::disable_transparent_huge_pages(true)
    {
        tracing::debug!("cannot change the use of transparent huge pages: {error}");
    }
    keep_freed_buffers(working_size);
}

/// Lets each heap keep freed buffers for reuse, which avoids page faults.
pub(super) fn keep_freed_buffers(working_size: u64) {
    set_thresholds(working_size.min(SMALL) / 64);
}

/// Makes the allocator return buffers to the kernel as soon as they are freed.
pub(super) fn return_freed_buffers() {
    set_thresholds(LOW_THRESHOLD);
}

#[cfg_attr(not(target_env = "gnu"), expect(unused_variables))]
fn set_thresholds(bytes: u64) {
    #[cfg(target_env = "gnu")]
    for option in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        let bytes = i32::try_from(bytes).unwrap_or(i32::MAX);
        // SAFETY: `mallopt` takes no pointer, and both values of a threshold are valid for any thread that reads it.
        if unsafe { libc::mallopt(option, bytes) } == 0 {
            tracing::debug!(
                option,
                bytes,
                "cannot set a threshold of the memory allocator"
            );
        }
    }
}

/// Returns the free pages of all heaps to the kernel. Each heap is locked while it is trimmed.
pub(super) fn trim() {
    // SAFETY: `malloc_trim` is thread-safe, and touches only free memory.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}
