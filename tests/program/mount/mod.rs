//! Mounting and unmounting, mount options, and the filesystems below a volume.

mod adopt;
mod adopt_again;
mod adopt_plan;
mod adopted_folder;
mod desktop;
mod health;
mod lifecycle;
mod limited_filesystems;
mod mount_helper;
mod mountpoints;
mod new_machine;
mod passthrough;
mod several_folders;
mod unmount;
mod user_mounts;
