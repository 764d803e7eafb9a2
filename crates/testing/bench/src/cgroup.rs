//! Control groups, which limit the memory of a server as a container does.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::report::{read, write};

/// A group with a limit for memory, and without swap. Drop it after its processes have ended.
pub(crate) struct Cgroup(PathBuf);

#[derive(Debug, PartialEq)]
enum CgroupVersion {
    One,
    Two,
}

impl Cgroup {
    pub(crate) fn create(bytes: u64) -> Result<Cgroup> {
        let own_groups = read("/proc/self/cgroup")?;
        let (version, parent) = find_parent(&own_groups).context("there are no cgroups")?;
        let path = parent.join(format!("stentor-bench-{}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let group = Cgroup(path);

        let (limit, swap) = match version {
            CgroupVersion::One => ("memory.limit_in_bytes", "memory.swappiness"),
            CgroupVersion::Two => ("memory.max", "memory.swap.max"),
        };
        write(&group.0.join(limit), &bytes.to_string())?;
        if group.0.join(swap).exists() {
            write(&group.0.join(swap), "0")?;
        }
        Ok(group)
    }

    /// Returns the prefix for a command line that runs in this group.
    pub(crate) fn wrapper(&self) -> Vec<String> {
        let processes = self.0.join("cgroup.procs").display().to_string();
        ["sh", "-c", r#"echo $$ >"$0" && exec "$@""#, &processes]
            .map(String::from)
            .into()
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("warning: cannot remove {}: {error}", self.0.display());
        }
    }
}

/// Chooses the directory for a new group, given the text of `/proc/self/cgroup`.
fn find_parent(own_groups: &str) -> Option<(CgroupVersion, PathBuf)> {
    let root = Path::new("/sys/fs/cgroup");
    if let Some((_, own)) = own_groups
        .lines()
        .find_map(|line| line.split_once(":memory:/"))
    {
        return Some((CgroupVersion::One, root.join("memory").join(own)));
    }

    // In version 2, a group with processes can't limit its children, so the new one is a sibling.
    let own = Path::new(
        own_groups
            .lines()
            .find_map(|line| line.strip_prefix("0::/"))?,
    );
    Some((CgroupVersion::Two, root.join(own.parent().unwrap_or(own))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_created_where_they_can_have_a_limit() {
        for (own, version, parent) in [
            (
                "4:memory:/a/b\n0::/\n",
                CgroupVersion::One,
                "/sys/fs/cgroup/memory/a/b",
            ),
            ("0::/a/b\n", CgroupVersion::Two, "/sys/fs/cgroup/a"),
            ("0::/\n", CgroupVersion::Two, "/sys/fs/cgroup"),
        ] {
            assert_eq!(find_parent(own), Some((version, parent.into())));
        }
    }
}
