//! Defaults that depend on the memory of the machine or container.

use std::fs;
use std::path::{Path, PathBuf};

/// A default size: one part in `divisor` of the memory, up to `max_bytes`.
#[derive(Clone, Copy)]
pub(super) struct Portion {
    divisor: u64,
    max_bytes: u64,
}

pub(super) const CACHES: Portion = Portion { divisor: 32, max_bytes: 256 << 20 };
pub(super) const ANSWERS: Portion = Portion { divisor: 8, max_bytes: 512 << 20 };
pub(super) const BUFFERS: Portion = Portion { divisor: 8, max_bytes: 1 << 30 };

impl Portion {
    /// Returns the size in bytes, if this much memory is available.
    pub(super) fn of(self, available: Option<u64>) -> u64 {
        available.map_or(self.max_bytes, |bytes| (bytes / self.divisor).clamp(1 << 20, self.max_bytes))
    }
}

/// Returns the default size of the caches of key-value pairs in bytes.
#[cfg(feature = "rocksdb")]
pub(crate) fn default_cache_bytes() -> u64 {
    CACHES.of(available_bytes())
}

/// Returns the memory that this process can use: that of the machine, or less if a control group limits it. `None` on
/// systems other than Linux.
pub(super) fn available_bytes() -> Option<u64> {
    let total = total_bytes(&fs::read_to_string("/proc/meminfo").ok()?)?;
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = limit_files(&groups).filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok());
    Some(limits.fold(total, u64::min))
}

/// Returns the total memory listed in `/proc/meminfo`.
fn total_bytes(meminfo: &str) -> Option<u64> {
    let kilobytes = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"))?;
    Some(kilobytes.trim().parse::<u64>().ok()? << 10)
}

/// Returns the files with the memory limits of a process: of its control group, and of each group that contains it.
/// `groups` is the content of `/proc/self/cgroup`.
fn limit_files(groups: &str) -> impl Iterator<Item = PathBuf> {
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    Path::new(group).ancestors().map(|group| Path::new("/sys/fs/cgroup").join(group).join("memory.max"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_sizes_depend_on_the_memory() {
        assert_eq!([ANSWERS, BUFFERS].map(|portion| portion.of(Some(256 << 20))), [32 << 20; 2]);
        assert_eq!(CACHES.of(None), 256 << 20);
        assert_eq!(CACHES.of(Some(64 << 30)), 256 << 20);
        assert_eq!(CACHES.of(Some(2 << 30)), 64 << 20);
        assert_eq!(CACHES.of(Some(0)), 1 << 20);
        #[cfg(target_os = "linux")]
        assert!(available_bytes().is_some_and(|bytes| bytes > 64 << 20));
    }

    #[test]
    fn memory_limits_of_all_enclosing_groups_count() {
        assert_eq!(total_bytes("MemTotal:       24681172 kB\nMemFree: 1 kB\n"), Some(24_681_172 << 10));
        assert_eq!(total_bytes("MemFree: 1 kB\n"), None);
        let files = |groups| limit_files(groups).map(|file| file.display().to_string()).collect::<Vec<_>>();
        let root = "/sys/fs/cgroup/memory.max";
        assert_eq!(
            files("1:cpu:/x\n0::/system.slice/stentor.service\n"),
            ["/sys/fs/cgroup/system.slice/stentor.service/memory.max", "/sys/fs/cgroup/system.slice/memory.max", root]
        );
        assert_eq!((files("0::/\n"), files("")), (vec![root.to_owned()], vec![root.to_owned()]));
    }
}
