//! Checks that run before anything starts, so that a failed startup reports its actual cause.

use super::error::StartError;
use super::reactor::{Reactor, ReactorKind};
use rustix::io::Errno;
use vela_config::Uring;
use vela_system::capacity;

/// Returns one entry per core to run, with the CPU that the core is pinned to, if any. If `asked`
/// is 0, there is one core per CPU that the affinity mask and the cgroup's quota allow.
///
/// Cores are pinned only if they use all allowed CPUs. Fewer cores are left to the kernel's
/// scheduler, which knows which CPUs are idle. Otherwise several brokers on one machine would all
/// run on its first CPUs.
///
/// # Errors
/// Returns [`StartError::Cores`] if there are not enough CPUs.
pub fn cpus(asked: u16) -> Result<Vec<Option<usize>>, StartError> {
    let set = rustix::thread::sched_getaffinity(None).map_err(|error| StartError::System {
        what: "cannot read the process's CPU affinity",
        cause: error.into(),
    })?;
    let allowed = (0..rustix::thread::CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu));
    assign(asked, allowed.collect(), capacity::processors())
}

/// Calls [`cpus`] with the number of cores from the settings.
pub(super) fn cpus_of(settings: &vela_config::Settings) -> Result<Vec<Option<usize>>, StartError> {
    match settings.cores {
        cores @ 1.. if settings.fault_extra_cores => Ok(vec![None; cores.into()]),
        cores => cpus(cores),
    }
}

fn assign(
    asked: u16,
    allowed: Vec<usize>,
    quota: Option<usize>,
) -> Result<Vec<Option<usize>>, StartError> {
    let cores = match usize::from(asked) {
        0 => quota.unwrap_or(usize::MAX).min(allowed.len()),
        asked if asked <= allowed.len() => asked,
        _ => {
            return Err(StartError::Cores {
                asked,
                allowed: allowed.len(),
            });
        }
    };
    if cores < allowed.len() {
        return Ok(vec![None; cores]);
    }
    Ok(allowed.into_iter().map(Some).collect())
}

/// Selects the reactor implementation for the cores. Logs one warning if io_uring is preferred but
/// unavailable.
///
/// # Errors
/// Returns [`StartError::Uring`], with the likely cause and a fix, if io_uring is required but
/// unavailable.
pub(super) fn reactor(wanted: Uring, cores: u16) -> Result<ReactorKind, StartError> {
    if wanted == Uring::Off {
        return Ok(ReactorKind::Epoll);
    }
    // Probe one ring for each core, because rings may count against the limit on locked memory.
    let rings = (0..cores).map(|_| Reactor::new(ReactorKind::Uring));
    let Err(error) = rings.collect::<Result<Vec<_>, _>>() else {
        return Ok(ReactorKind::Uring);
    };
    let error = Errno::from_io_error(&error).unwrap_or(Errno::NOSYS);
    let sysctl = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").ok();
    let refused = uring_refused(error, sysctl.as_deref());
    if wanted == Uring::On {
        return Err(refused);
    }
    tracing::warn!("{refused}. Until then the broker uses epoll, which costs more per message");
    Ok(ReactorKind::Epoll)
}

/// Checks the settings that name Pulsar's Java plugin classes, and the security settings.
pub(super) fn settings(settings: &vela_config::Settings) -> Result<(), StartError> {
    vela_config::Interceptors::warn_of_unknown(settings);
    for name in settings
        .entry_filter_names
        .0
        .iter()
        .filter(|it| *it != "jms")
    {
        tracing::warn!("entryFilterNames: {name} is ignored; Vela has only jms");
    }
    super::access::check(settings)
}

fn uring_refused(error: Errno, sysctl: Option<&str>) -> StartError {
    let sysctl = sysctl.map(str::trim);
    let remedy = match (error, sysctl) {
        (Errno::NOSYS, _) => {
            "The kernel is older than 5.11 or built without io_uring, or a seccomp profile hides it: use a newer kernel, or a profile that allows io_uring_setup and io_uring_enter".to_owned()
        }
        (Errno::PERM | Errno::ACCESS, Some(value @ ("1" | "2"))) => format!(
            "The sysctl kernel.io_uring_disabled is {value}: set it to 0 (`sysctl -w kernel.io_uring_disabled=0`){}",
            if value == "1" {
                ", or add this user to the group in kernel.io_uring_group"
            } else {
                ""
            }
        ),
        (Errno::PERM | Errno::ACCESS, _) => {
            "A seccomp profile forbids it, as container runtimes do by default: run the container with a profile that allows io_uring_setup and io_uring_enter (Docker: `--security-opt seccomp=PROFILE.json`)".to_owned()
        }
        (Errno::NOMEM, _) => {
            "Too little lockable memory: raise the limit (`ulimit -l`), or stop other io_uring programs of this user".to_owned()
        }
        (Errno::MFILE | Errno::NFILE, _) => {
            "Too many open files: raise the limit (`ulimit -n`)".to_owned()
        }
        _ => "It requires Linux 5.11 or newer".to_owned(),
    };
    StartError::Uring {
        cause: std::io::Error::from(error).to_string(),
        remedy,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use super::*;

    #[test]
    fn every_way_of_denying_io_uring_has_its_remedy() {
        for (error, sysctl, part) in [
            (Errno::NOSYS, None, "seccomp"),
            (Errno::PERM, Some("2\n"), "kernel.io_uring_disabled is 2"),
            (Errno::PERM, Some("1\n"), "kernel.io_uring_group"),
            (Errno::PERM, Some("0\n"), "seccomp profile forbids"),
            (Errno::PERM, None, "seccomp profile forbids"),
            (Errno::NOMEM, None, "ulimit -l"),
        ] {
            let text = uring_refused(error, sysctl).to_string();
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn a_quota_counts_unless_cores_are_asked_for() {
        let machine: Vec<usize> = (0..64).collect();
        let cores = |asked, quota| assign(asked, machine.clone(), quota).unwrap().len();
        assert_eq!(cores(0, None), 64);
        assert_eq!(cores(0, Some(2)), 2);
        assert_eq!(cores(0, Some(100)), 64);
        assert_eq!(cores(4, Some(2)), 4);
        let error = assign(65, machine, None).unwrap_err().to_string();
        assert!(error.contains("64 CPUs"), "{error}");
    }

    #[test]
    fn the_test_aid_allows_more_cores_than_cpus() {
        let settings = vela_config::Settings {
            cores: 1024,
            fault_extra_cores: true,
            ..Default::default()
        };
        assert_eq!(cpus_of(&settings).unwrap(), [None; 1024]);
    }

    #[test]
    fn cores_are_pinned_only_where_each_has_a_cpu_of_its_own() {
        assert_eq!(assign(0, vec![3, 7], None).unwrap(), [Some(3), Some(7)]);
        assert_eq!(assign(1, vec![3], Some(1)).unwrap(), [Some(3)]);
        // Two brokers on one machine must not both be pinned to the machine's first CPUs.
        assert_eq!(assign(1, vec![3, 7], None).unwrap(), [None]);
        assert_eq!(assign(0, vec![0, 1, 2, 3], Some(2)).unwrap(), [None, None]);
    }
}
