"""A cluster with TLS and authentication, for the tests of the Python client."""

import os
import shutil
import subprocess

from clusters import Metcd


class Secure(Metcd):
    """metcd with `options.parts`: "tls" for clients, "peertls" between the members, and "token" for authentication."""

    def __enter__(self):
        self.files = self.directory + "-files"
        members = [f"--member={index + 1}=https://127.0.0.1:{port}" for index, port in enumerate(self.peer_ports)]
        subprocess.run([self.options.bin, "cert", "new", self.files, *members], check=True, stdout=subprocess.DEVNULL)
        # `clusters.get` reads both settings from the environment.
        os.environ["SSL_CERT_FILE"] = os.path.join(self.files, "ca.pem")
        if "token" in self.options.parts:
            with open(os.path.join(self.files, "root.token")) as token:
                os.environ["METCD_TOKEN"] = token.read().strip()
        return super().__enter__()

    def __exit__(self, *error):
        os.environ.pop("SSL_CERT_FILE", None)
        os.environ.pop("METCD_TOKEN", None)
        super().__exit__(*error)
        shutil.rmtree(self.files, ignore_errors=True)

    def settings(self, index):
        def file(name):
            return os.path.join(self.files, f"member{index + 1}", name)

        settings = {
            "tls": {"tls.client.cert": file("cert.pem"), "tls.client.key": file("key.pem")},
            "peertls": {"tls.peer.secret_file": file("peer.secret")},
            "token": {"auth.root_token_file": file("root.token")},
        }
        return [f"--set={key}={value}" for part in self.options.parts for key, value in settings[part].items()]

    def url(self, index):
        url = super().url(index)
        return url.replace("http:", "https:") if "tls" in self.options.parts else url
