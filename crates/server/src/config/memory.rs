//! Finds the memory of the machine or container.

use std::fs;
use std::path::{Path, PathBuf};

use stentor_conventions::memory::MemorySizes;

/// Memory from which a member sizes its caches and buffers, unless `--memory-bytes` is set or less is available.
const DEFAULT_BYTES: u64 = 4 << 30;

/// Returns the sizes of caches and buffers for `--memory-bytes`, capped by the available memory. 0 selects the default.
pub(super) fn memory(wanted_bytes: u64) -> MemorySizes {
    let wanted_bytes = if wanted_bytes == 0 {
        DEFAULT_BYTES
    } else {
        wanted_bytes
    };

    let bytes = available_bytes().map_or(wanted_bytes, |available| available.min(wanted_bytes));
    MemorySizes::of(usize::try_from(bytes).unwrap_or(usize::MAX))
}

/// Returns the memory that this process can use, or `None` on systems other than Linux.
pub(super) fn available_bytes() -> Option<u64> {
    limits(&|path| fs::read_to_string(path).unwrap_or_default())
        .into_iter()
        .min()
}

/// Returns the memory of the machine, and the limits of the control groups that contain this process.
fn limits(read: &dyn Fn(&Path) -> String) -> Vec<u64> {
    let machine = machine_bytes(&read("/proc/meminfo".as_ref()));

    let groups = read("/proc/self/cgroup".as_ref());
    let files = groups.lines().filter_map(limit_files).flatten();
    files
        .filter_map(|file| read(&file).trim().parse().ok())
        .chain(machine)
        .collect()
}

/// Returns the total memory in the content of `/proc/meminfo`.
fn machine_bytes(meminfo: &str) -> Option<u64> {
    meminfo.lines().find_map(|line| {
        let number = line.strip_prefix("MemTotal:")?.strip_suffix("kB")?;
        let kib: u64 = number.trim().parse().ok()?;
        Some(kib << 10)
    })
}

/// Takes a line of `/proc/self/cgroup`, and returns the files with the memory limits of that group and of all its
/// ancestors. In a container, only the root's file may exist.
fn limit_files(line: &str) -> Option<impl Iterator<Item = PathBuf>> {
    let (_hierarchy, rest) = line.split_once(':')?;
    let (controllers, group) = rest.split_once(":/")?;
    let files: &[&str] = match controllers {
        // Lines of cgroup v2 list no controllers. Above `memory.high`, the kernel slows a process almost to a halt.
        "" => &["memory.max", "memory.high"],
        version_1 if version_1.split(',').any(|name| name == "memory") => {
            &["memory.limit_in_bytes"]
        }
        _ => return None,
    };

    Some(Path::new(group).ancestors().flat_map(move |group| {
        let directory = Path::new("/sys/fs/cgroup").join(controllers).join(group);
        files.iter().map(move |file| directory.join(file))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_of_all_enclosing_groups_count_in_both_versions() {
        let files = [
            ("/proc/meminfo", "MemTotal:       24 kB\nMemFree: 1 kB\n"),
            (
                "/proc/self/cgroup",
                "5:cpu:/x\n4:memory:/docker/a:b\n0::/system.slice/stentor.service\n",
            ),
            (
                "/sys/fs/cgroup/memory/docker/a:b/memory.limit_in_bytes",
                "1\n",
            ),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "2\n"),
            (
                "/sys/fs/cgroup/system.slice/stentor.service/memory.max",
                "max\n",
            ),
            ("/sys/fs/cgroup/system.slice/memory.max", "3\n"),
            ("/sys/fs/cgroup/system.slice/memory.high", "4\n"),
        ];
        let read = |path: &Path| {
            files
                .iter()
                .filter(|(name, _)| path == Path::new(name))
                .map(|file| file.1)
                .collect()
        };
        assert_eq!(limits(&read), [1, 2, 3, 4, 24 << 10]);
        assert!(limits(&|_| String::new()).is_empty());
    }
}
