//! Measures the memory of this process that the kernel cannot reclaim.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::capacity::{bytes_of, statistics_of_group};

/// Reads the process's memory usage. Keeps the procfs and cgroup files open, so that a measurement
/// takes one system call and works even when file descriptors are exhausted.
#[derive(Debug)]
pub struct MemoryUsageReader {
    status: Option<File>,
    group: Option<File>,
    /// The socket memory file of cgroup v1, which accounts for sockets separately, if at all.
    sockets: Option<File>,
}

impl MemoryUsageReader {
    /// Opens the statistics files for a process with a memory limit of `limit` bytes.
    pub fn open(limit: u64) -> Self {
        let status = File::open("/proc/self/status");
        let status = status.inspect_err(|error| {
            tracing::warn!("cannot read /proc/self/status, so memory is only estimated: {error}");
        });
        let path = statistics_of_group(limit);
        let open = |name| File::open(path.as_ref()?.with_file_name(name)).ok();
        let group = open("memory.stat");
        Self {
            sockets: open("memory.kmem.tcp.usage_in_bytes"),
            status: status.ok(),
            group: group.filter(|file| read(file, kernel_memory).is_some()),
        }
    }

    /// Returns the anonymous resident memory in bytes, or 0 if unknown.
    pub fn resident(&self) -> u64 {
        let anonymous = |file| read(file, |text| bytes_of(text, "RssAnon:"));
        self.status.as_ref().and_then(anonymous).unwrap_or(0)
    }

    /// Returns the kernel memory that the cgroup charges in addition to resident memory. All values
    /// are 0 without a cgroup.
    pub fn kernel(&self) -> KernelMemoryUsage {
        if let Some(file) = &self.sockets {
            let sockets = read(file, |text| text.trim().parse().ok()).unwrap_or(0);
            return KernelMemoryUsage {
                sockets,
                ..KernelMemoryUsage::default()
            };
        }
        let group = self.group.as_ref();
        group
            .and_then(|file| read(file, kernel_memory))
            .unwrap_or_default()
    }
}

/// The memory in bytes that the kernel holds for the process and cannot free immediately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KernelMemoryUsage {
    /// Bytes in socket buffers.
    pub sockets: u64,
    /// Bytes in file pages that are not yet written to disk.
    pub dirty: u64,
    /// Bytes in io_uring rings, page tables, stacks and other kernel objects.
    pub objects: u64,
}

fn read<T>(file: &File, find: impl Fn(&str) -> Option<T>) -> Option<T> {
    let mut text = [0; 8192];
    let length = file.read_at(&mut text, 0).ok()?;
    find(&String::from_utf8_lossy(text.get(..length)?))
}

fn kernel_memory(statistics: &str) -> Option<KernelMemoryUsage> {
    let find = |name: &str| {
        let value = |line: &str| {
            line.strip_prefix(name)?
                .strip_prefix(' ')?
                .parse::<u64>()
                .ok()
        };
        statistics.lines().find_map(value)
    };
    let sum = |names: &[&str]| names.iter().copied().filter_map(find).sum();
    Some(KernelMemoryUsage {
        sockets: find("sock")?,
        dirty: sum(&["file_dirty", "file_writeback"]),
        objects: match find("kernel") {
            Some(all) => all.saturating_sub(sum(&["slab_reclaimable"])),
            // Before Linux 5.18, `memory.stat` has no `kernel` total, so sum its components.
            None => sum(&["slab_unreclaimable", "kernel_stack", "pagetables", "percpu"]),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn touched_memory_shows_in_the_next_measurement() {
        let usage = MemoryUsageReader::open(0);
        let before = usage.resident();
        let _touched = std::hint::black_box(vec![1_u8; 64 << 20]);
        assert!(usage.resident() > before + (32 << 20));
    }

    #[test]
    fn only_version_2_counts_the_memory_of_the_kernel() {
        let old = "kernel_stack 5
sock_throttled 3
sock 4096
file_dirty 1
file_writeback 2
slab_reclaimable 10
";
        let expected = |objects| {
            Some(KernelMemoryUsage {
                sockets: 4096,
                dirty: 3,
                objects,
            })
        };
        assert_eq!(kernel_memory(old), expected(5));
        assert_eq!(
            kernel_memory(&format!(
                "{old}kernel 100
"
            )),
            expected(90)
        );
        assert_eq!(
            kernel_memory(
                "cache 1
rss 2
"
            ),
            None
        );
    }
}
