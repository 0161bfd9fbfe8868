"""Makes certificates due for renewal. Their lifetime is not configurable, so they are signed again with a short one."""
import subprocess, time
from pathlib import Path

END = "-----END CERTIFICATE-----\n"
# A process that fails to renew loses its certificate after this time.
REMAINING_S = 300
CONFIG = """[ca]
default_ca = short
[short]
database = index
new_certs_dir = .
rand_serial = yes
default_md = sha256
copy_extensions = copy
policy = any
[any]
commonName = supplied
organizationName = optional
"""


class Certificate:
    def __init__(self, path):
        self.path, self.shortened, self.renewals = path.resolve(), None, 0

    def shorten(self):
        """Does nothing until the previous short certificate has been renewed."""
        current = self.path.read_text()
        if current == self.shortened:
            return
        self.renewals += self.shortened is not None
        Path("signer").mkdir(exist_ok=True)
        Path("signer/config").write_text(CONFIG)
        Path("signer/index").write_text("")
        ca = "../server-1/pki/" + ("store-ca" if self.path.stem == "store" else "ca")
        start, end = (time.strftime("%y%m%d%H%M%SZ", time.gmtime(time.time() + offset_s)) for offset_s in (-86400, REMAINING_S))
        openssl("x509 -x509toreq -copy_extensions copy -out request -in", self.path, "-key", self.path.with_suffix(".key"))
        leaf = openssl(f"ca -batch -notext -preserveDN -config config -in request -cert {ca}.crt -keyfile {ca}.key -startdate {start} -enddate {end}")
        self.shortened = leaf + current.partition(END)[2]
        Path("signer/new").write_text(self.shortened)
        Path("signer/new").replace(self.path)


def openssl(line, *more):
    result = subprocess.run(["openssl", *line.split(), *more], cwd="signer", capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout
