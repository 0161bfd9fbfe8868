"""Creates signing requests, and replaces certificates and signatures, which depend on a cluster's keys, with what they assert."""
import base64, hmac, re, ssl, subprocess

# The secret of every bootstrap token in scripts.yaml.
TOKEN_SECRET = b"0123456789abcdef"


def openssl(*arguments, **options):
    return subprocess.run(["openssl", *arguments], capture_output=True, check=True, **options).stdout


def signing_request(subject, *extensions):
    key = "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "/run/request.key"
    return base64.b64encode(openssl("req", *key, "-subj", subject, *(word for one in extensions for word in ("-addext", one)))).decode()


def readable(resource, item):
    if resource == "certificatesigningrequests" and "certificate" in item["status"]:
        item["status"]["certificate"] = certificate(base64.b64decode(item["status"]["certificate"]))
    if resource == "configmaps" and item["metadata"]["name"] == "cluster-info":
        signatures = {key: value for key, value in item["data"].items() if key.startswith("jws-")}
        item["data"] = {key: verdict(value, item["data"].get("kubeconfig", "")) for key, value in signatures.items()}
    return item


def certificate(pem):
    text = openssl("x509", "-noout", "-subject", "-dates", "-ext", "keyUsage,extendedKeyUsage,basicConstraints,subjectAltName", input=pem).decode()
    fields = dict(re.findall(r"^(?:X509v3 )?([\w ]+)[=:](.*(?:\n .*)*)", text, re.M))
    lifetime_s = ssl.cert_time_to_seconds(fields.pop("notAfter")) - ssl.cert_time_to_seconds(fields.pop("notBefore"))
    return dict({name: " ".join(value.split()) for name, value in fields.items()}, lifetime_s=lifetime_s)


def verdict(signature, content):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
    header, _, tag = signature.partition("..")
    is_valid = tag == encode(hmac.digest(TOKEN_SECRET, f"{header}.{encode(content.encode())}".encode(), "sha256"))
    return f"{'valid' if is_valid else 'wrong'} {header}"
