//! Mounting and unmounting, mount options, and the filesystems below a volume.

mod adopt;
mod adopt_plan;
mod adopted_folder;
mod health;
mod lifecycle;
mod limited_filesystems;
mod mount_helper;
mod mountpoints;
mod passthrough;
mod unmount;
mod user_mounts;
