"""Podman's settings on test hosts."""

PODMAN_SETTINGS = {
    "containers.conf": '[engine]\nruntime = "crun"\ncgroup_manager = "cgroupfs"\nevents_logger = "none"\n'
    'lock_type = "file"\n[containers]\ncgroups = "disabled"\ndefault_ulimits = []\n',
    "storage.conf": '[storage]\ndriver = "vfs"\n',
}
