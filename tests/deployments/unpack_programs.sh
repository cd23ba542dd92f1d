#!/usr/bin/env bash
# Usage: unpack_programs.sh FOLDER. Unpacks Debian 12's Slurm, sshd and container runtime into FOLDER,
# with the libraries that this machine lacks. Installing them instead would need root, and would start
# system services.
set -euo pipefail
folder=$(realpath -m "$1")
mkdir -p "$folder"/apt/{lists,archives}/partial
apt=(apt-get -qq -o APT::Sandbox::User=root -o Debug::NoLocking=true
    -o Dir::State::Lists="$folder/apt/lists" -o Dir::Cache="$folder/apt")
"${apt[@]}" update
"${apt[@]}" install -y --download-only --reinstall --no-install-recommends \
    slurmctld slurmd slurm-client slurm-wlm-basic-plugins libnss-wrapper openssh-server \
    busybox-static containerd containernetworking-plugins nftables runc
for package in "$folder"/apt/archives/*.deb; do dpkg-deb -x "$package" "$folder"; done
rm -r "$folder/apt"
