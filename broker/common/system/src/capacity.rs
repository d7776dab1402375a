//! Detects the memory and CPU limits of this process.

use std::fs;
use std::path::{Path, PathBuf};

/// The mount point of the cgroup file system.
const GROUPS: &str = "/sys/fs/cgroup";

/// Returns the lowest memory limit of the process's cgroups or the machine's memory in bytes, or 0
/// if unknown.
pub fn memory() -> u64 {
    let machine = fs::read_to_string("/proc/meminfo").ok();
    let machine = machine.as_deref().and_then(machine_memory);
    let limit = memory_within(Path::new(GROUPS), &own_groups());
    machine.into_iter().chain(limit).min().unwrap_or(0)
}

fn memory_within(root: &Path, groups: &str) -> Option<u64> {
    lowest_limit(root, groups).map(|(limit, _)| limit)
}

/// Returns the lowest cgroup memory limit, and the file that sets it.
fn lowest_limit(root: &Path, groups: &str) -> Option<(u64, PathBuf)> {
    let files = limit_files(root, groups, &MEMORY).into_iter();
    files
        .filter_map(|file| Some((fs::read_to_string(&file).ok()?.trim().parse().ok()?, file)))
        .min()
}

/// Returns the path of `memory.stat` in the cgroup with the lowest limit. Returns `None` if `limit`
/// is at most half of that cgroup's limit, because the cgroup then probably contains other
/// programs.
pub(crate) fn statistics_of_group(limit: u64) -> Option<PathBuf> {
    statistics_within(Path::new(GROUPS), &own_groups(), limit)
}

fn statistics_within(root: &Path, groups: &str, limit: u64) -> Option<PathBuf> {
    let (lowest, file) = lowest_limit(root, groups)?;
    (lowest / 2 < limit).then(|| file.with_file_name("memory.stat"))
}

/// Returns the CPU quota of the process's cgroups, rounded up to whole CPUs, or `None` if there is
/// no quota.
pub fn processors() -> Option<usize> {
    processors_within(Path::new(GROUPS), &own_groups())
}

fn processors_within(root: &Path, groups: &str) -> Option<usize> {
    let quotas = limit_files(root, groups, &PROCESSORS).into_iter();
    quotas.filter_map(|file| quota(&file)).min()
}

/// Reads the CPU quota from `file`. Both cgroup versions give the CPU time allowed per period. A
/// non-numeric value means no quota.
fn quota(file: &Path) -> Option<usize> {
    let text = fs::read_to_string(file).ok()?;
    let mut words = text.split_whitespace();
    let time: u64 = words.next()?.parse().ok()?;
    let period: u64 = match words.next() {
        Some(period) => period.parse().ok()?,
        None => {
            let period = fs::read_to_string(file.with_file_name("cpu.cfs_period_us")).ok()?;
            period.trim().parse().ok()?
        }
    };
    let processors = time.checked_add(period.checked_sub(1)?)? / period;
    usize::try_from(processors).ok().map(|count| count.max(1))
}

fn own_groups() -> String {
    fs::read_to_string("/proc/self/cgroup").unwrap_or_default()
}

fn machine_memory(meminfo: &str) -> Option<u64> {
    bytes_of(meminfo, "MemTotal:")
}

/// Returns the size in bytes from the line with `label`, in a text formatted like `/proc/meminfo`.
pub fn bytes_of(text: &str, label: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    let kib: u64 = line.trim().trim_end_matches("kB").trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Describes a cgroup limit: its controller, and its file names in cgroup v1 and v2.
struct CgroupLimitFiles {
    controller: &'static str,
    version_1: &'static [&'static str],
    version_2: &'static [&'static str],
}

const MEMORY: CgroupLimitFiles = CgroupLimitFiles {
    controller: "memory",
    version_1: &["memory.limit_in_bytes"],
    // The kernel kills a process at `memory.max`, and throttles it at `memory.high`.
    version_2: &["memory.max", "memory.high"],
};

const PROCESSORS: CgroupLimitFiles = CgroupLimitFiles {
    controller: "cpu",
    version_1: &["cpu.cfs_quota_us"],
    version_2: &["cpu.max"],
};

/// Returns the limit files of the process's cgroups and all their ancestors. The root is included
/// because a cgroup's path may not exist inside a container.
fn limit_files(root: &Path, groups: &str, limit: &CgroupLimitFiles) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else {
            continue;
        };
        let (base, names) = match controllers {
            "" => (root.to_path_buf(), limit.version_2),
            _ if controllers.split(',').any(|name| name == limit.controller) => {
                (root.join(limit.controller), limit.version_1)
            }
            _ => continue,
        };
        let path = Path::new(path.trim_start_matches('/'));
        for group in path.ancestors() {
            files.extend(names.iter().map(|name| base.join(group).join(name)));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn meminfo_is_in_kib() {
        let text = "MemTotal:       24684104 kB\nMemFree: 1 kB\n";
        assert_eq!(machine_memory(text), Some(24_684_104 * 1024));
        assert_eq!(machine_memory("nothing"), None);
    }

    #[test]
    fn every_group_up_to_the_root_is_asked_in_both_versions() {
        let root = Path::new("/r");
        let files = limit_files(root, "5:cpu:/x\n4:memory,hugetlb:/a/b\n0::/c\n", &MEMORY);
        let names: Vec<_> = files.iter().map(|file| file.to_str().unwrap()).collect();
        assert_eq!(
            names,
            [
                "/r/memory/a/b/memory.limit_in_bytes",
                "/r/memory/a/memory.limit_in_bytes",
                "/r/memory/memory.limit_in_bytes",
                "/r/c/memory.max",
                "/r/c/memory.high",
                "/r/memory.max",
                "/r/memory.high",
            ]
        );
    }

    #[test]
    fn a_limit_somewhat_below_the_containers_still_counts_its_kernel_memory() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("memory.max"), "128\n").unwrap();
        for (limit, counts) in [(200, true), (128, true), (120, true), (64, false)] {
            let statistics = statistics_within(root.path(), "0::/\n", limit);
            assert_eq!(statistics.is_some(), counts, "{limit}");
        }
    }

    #[test]
    fn the_smallest_quota_around_the_process_counts_in_both_versions() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        };
        write("none/cpu.max", "max 100000\n");
        write("pod/cpu.max", "250000 100000\n");
        write("pod/vela/cpu.max", "400000 100000\n");
        write("small/cpu.max", "5000 100000\n");
        write("odd/cpu.max", "5000 0\n");
        write("cpu/old/cpu.cfs_quota_us", "200000\n");
        write("cpu/old/cpu.cfs_period_us", "100000\n");
        write("cpu/free/cpu.cfs_quota_us", "-1\n");
        write("cpu/free/cpu.cfs_period_us", "100000\n");
        for (groups, processors) in [
            ("0::/pod/vela\n", Some(3)),
            ("0::/small\n", Some(1)),
            ("0::/none\n", None),
            ("0::/odd\n", None),
            ("0::/missing\n", None),
            ("4:cpu,cpuacct:/old\n3:memory:/pod\n", Some(2)),
            ("4:cpu,cpuacct:/free\n0::/\n", None),
            ("", None),
        ] {
            assert_eq!(
                processors_within(root.path(), groups),
                processors,
                "{groups}"
            );
        }
        // Simulate a container: the cgroup path is the host's path, but the files are at the root.
        write("cpu.max", "150000 100000\n");
        assert_eq!(processors_within(root.path(), "0::/docker/1\n"), Some(2));
    }

    #[test]
    fn the_smaller_of_memory_high_and_memory_max_counts() {
        let root = tempfile::tempdir().unwrap();
        for (high, max, limit) in [
            ("max", "max", None),
            ("4096", "max", Some(4096)),
            ("4096", "8192", Some(4096)),
            ("16384", "8192", Some(8192)),
        ] {
            fs::write(root.path().join("memory.high"), format!("{high}\n")).unwrap();
            fs::write(root.path().join("memory.max"), format!("{max}\n")).unwrap();
            assert_eq!(memory_within(root.path(), "0::/vela.service\n"), limit);
        }
    }

    #[test]
    fn this_machine_has_memory() {
        assert!(memory() > 1 << 20);
    }
}
