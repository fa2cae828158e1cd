//! Finds out how much memory this process may use.

use std::fs::read_to_string;
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

/// The smaller of the machine's memory and the cgroup limits, in bytes, read once. `None` without Linux's `/proc`.
pub fn available() -> Option<u64> {
    static AVAILABLE: LazyLock<Option<u64>> = LazyLock::new(|| available_under(Path::new("/")));
    *AVAILABLE
}

/// `root` is the root of the file system. Missing files and values such as `max` set no limit.
fn available_under(root: &Path) -> Option<u64> {
    let read = |path: &str| read_to_string(root.join(path)).unwrap_or_default();
    let (cgroups, mounts) = (read("proc/self/cgroup"), read("proc/self/mountinfo"));
    let files = mounts.lines().filter_map(|mount| limit_files(root, mount, &cgroups)).flatten();
    let limits = files.filter_map(|file| limit(&read_to_string(file).ok()?));
    limits.chain(total(&read("proc/meminfo"))).min()
}

/// A file holds only its limit, except for `memory.stat` of version 1. That has the lowest limit of all ancestors, which
/// a container cannot see otherwise.
fn limit(text: &str) -> Option<u64> {
    let inherited = text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    inherited.unwrap_or(text).trim().parse().ok()
}

fn total(meminfo: &str) -> Option<u64> {
    let value = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    value.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// The memory limit files of this process's cgroup and its ancestors, if this line of `mountinfo` mounts them.
fn limit_files(root: &Path, mount: &str, cgroups: &str) -> Option<Vec<PathBuf>> {
    let lists = |list: &str, item: &str| list.split(',').any(|listed| listed == item);
    let (paths, file_system) = mount.split_once(" - ")?;
    let (controller, names): (_, &[&str]) = match file_system.split(' ').collect::<Vec<_>>().as_slice() {
        // Version 2 has an empty list of controllers in `/proc/self/cgroup`.
        ["cgroup2", ..] => ("", &["memory.max", "memory.high"]),
        ["cgroup", _, options] if lists(options, "memory") => {
            ("memory", &["memory.limit_in_bytes", "memory.stat"])
        }
        _ => return None,
    };
    let own = cgroups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        lists(controllers, controller).then_some(Path::new(path))
    })?;
    // A container may have only its own part of the hierarchy mounted.
    let mut paths = paths.split(' ').skip(3).map(|path| path.replace("\\040", " ").replace("\\134", "\\"));
    let (mounted, mount_point) = (paths.next()?, paths.next()?);
    let own = own.strip_prefix(mounted).ok()?;
    // The process is outside its cgroup namespace, so these limits do not apply to it.
    if own.components().any(|part| part == Component::ParentDir) {
        return None;
    }
    let top = root.join(mount_point.trim_start_matches('/'));
    let dirs = own.ancestors().map(|cgroup| top.join(cgroup));
    Some(dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO: (&str, &str) = ("proc/meminfo", "MemTotal:        8 kB\nMemFree:         1 kB\n");
    const V2: (&str, &str) = (
        "proc/self/mountinfo",
        "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 22 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n",
    );

    fn available_with(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        available_under(root.path())
    }

    #[test]
    fn without_cgroups_the_machines_memory_counts() {
        assert_eq!(available_with(&[MEMINFO]), Some(8192));
        assert_eq!(available_with(&[("proc/meminfo", "MemTotal: much\n")]), None);
        assert_eq!(available_with(&[]), None);
    }

    #[test]
    fn the_lowest_v2_limit_of_the_cgroup_and_its_ancestors_counts() {
        for (file, limit, expected) in [
            ("cg/a/b/memory.max", "1000\n", 1000),
            ("cg/a/b/memory.high", "2000\n", 2000),
            ("cg/a/memory.max", "3000\n", 3000),
            ("cg/memory.max", "4000\n", 4000),
            ("cg/a/b/memory.max", "max\n", 5000),
            ("cg/a/b/memory.max", "", 5000),
            ("cg/a/sibling/memory.max", "1000\n", 5000),
            ("cg/a/memory.high", "9000\n", 8192),
        ] {
            let cgroup = ("proc/self/cgroup", "0::/a/b\n");
            let files = [MEMINFO, V2, cgroup, ("cg/a/memory.high", "5000\n"), (file, limit)];
            assert_eq!(available_with(&files), Some(expected), "{file}: {limit}");
        }
    }

    #[test]
    fn a_cgroup_namespace_limits_only_the_processes_inside_it() {
        for (cgroup, expected) in [("0::/\n", 1000), ("0::/../other\n", 8192)] {
            let files = [MEMINFO, V2, ("proc/self/cgroup", cgroup), ("cg/memory.max", "1000\n")];
            assert_eq!(available_with(&files), Some(expected), "{cgroup}");
        }
    }

    #[test]
    fn v1_limits_are_found_on_a_host_and_in_a_container() {
        for (mounted, file, limit, expected) in [
            ("/", "cg/docker/c/memory.limit_in_bytes", "1000\n", 1000),
            ("/", "cg/docker/memory.limit_in_bytes", "2000\n", 2000),
            ("/docker/c", "cg/memory.limit_in_bytes", "3000\n", 3000),
            ("/docker/c", "cg/memory.limit_in_bytes", "9223372036854771712\n", 8192),
            (
                "/docker/c",
                "cg/memory.stat",
                "rss 7\nhierarchical_memory_limit 4000\nhierarchical_memsw_limit 5\n",
                4000,
            ),
            ("/docker/c", "cg/memory.stat", "rss 7\nhierarchical_memory_limit 9223372036854771712\n", 8192),
            ("/docker/c", "cg/memory.stat", "rss 7\n", 8192),
            ("/docker/other", "cg/memory.limit_in_bytes", "1000\n", 8192),
        ] {
            let mount = format!("31 22 0:27 {mounted} /cg ro - cgroup cgroup rw,memory\n");
            let cgroup = ("proc/self/cgroup", "5:cpu,cpuacct:/x\n4:memory:/docker/c\n0::/\n");
            let files = [MEMINFO, ("proc/self/mountinfo", &mount), cgroup, (file, limit)];
            assert_eq!(available_with(&files), Some(expected), "{mounted}, {file}");
        }
    }
}
