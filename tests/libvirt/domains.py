"""Domain XML for the tests of the hook."""

UUID = "6f1f3c52-8d0e-4b6a-9c53-0a4f6f1d2e77"
OTHER_UUID = "0b9a7c1e-52d4-4f0b-8a36-7d1e9c4b5a20"


def disk(path, settings='<driver cache="none"/>'):
    return f'<disk type="block">{settings}<source dev="{path}"/></disk>'


def domain_xml(*devices, name="web", uuid=UUID, more=""):
    identity = f"<name>{name}</name><uuid>{uuid}</uuid>"
    return f"<domain>{identity}{more}<devices>{''.join(devices)}</devices></domain>".encode()


def status_xml(uuid=UUID, job="migration out", phase="begin3", flags="0x101", more=""):
    """Return libvirt's status file of a running guest, by default as a migration begins."""
    job_element = f"<job type='none' async='{job}' phase='{phase}' flags='{flags}'/>"
    domain = domain_xml(uuid=uuid, more=more).decode()
    return f"<domstatus state='running' pid='7'>{job_element}{domain}</domstatus>"
