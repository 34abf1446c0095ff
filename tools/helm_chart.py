"""Write deploy/helm/raftkv/templates from the manifests in deploy/kubernetes: `python tools/helm_chart.py`.

So a change of the manifests reaches both. tests/kubernetes/test_helm.py compares what the chart renders with them.
"""

from pathlib import Path

PROJECT = Path(__file__).parents[1]
MANIFESTS = PROJECT / "deploy" / "kubernetes"
TEMPLATES = PROJECT / "deploy" / "helm" / "raftkv" / "templates"

IMAGE = ("image: raftkv:local", "image: {{ .Values.image | quote }}")
SCHEME = "{{ if .Values.tls.secretName }}, scheme: HTTPS{{ end }}"
JOIN = 'raftkv-2.$(RAFTKV_PEERS_DOMAIN):2379"\n'
SETTINGS = """{{- range $name, $value := .Values.settings }}
            - {name: RAFTKV_{{ $name | upper }}, value: {{ $value | quote }}}
{{- end }}
{{- if .Values.tls.secretName }}
"""
BACKUP_SETTINGS = """{{- if .Values.tls.secretName }}
                - {name: RAFTKV_CACERT, value: /etc/raftkv/tls/ca.crt}
{{- end }}
{{- with .Values.backup.loginSecretName }}
                - name: RAFTKV_USER
                  valueFrom: {secretKeyRef: {name: {{ . }}, key: user}}
                - name: RAFTKV_PASSWORD
                  valueFrom: {secretKeyRef: {name: {{ . }}, key: password}}
{{- end }}
"""


def tls_variables() -> str:
    """The environment of ../kubernetes/example/tls.yaml."""
    text = (MANIFESTS / "example" / "tls.yaml").read_text()
    return "".join(
        f"{line}\n" for line in text.splitlines() if line.startswith("            - {name: ") and "value:" in line
    )


def replaced(text: str, *pairs: tuple[str, str]) -> str:
    """Each text must be there once."""
    for old, new in pairs:
        assert text.count(old) == 1, f"{old!r} is there {text.count(old)} times"
        text = text.replace(old, new)
    return text


def members() -> str:
    return replaced(
        (MANIFESTS / "base" / "raftkv.yaml").read_text(),
        IMAGE,
        (JOIN, JOIN + SETTINGS + tls_variables() + "{{- end }}\n"),
        (
            "            requests: {cpu: 500m, memory: 512Mi}\n            limits: {memory: 2Gi}\n",
            "{{ toYaml .Values.resources | indent 12 }}\n",
        ),
        ("          requests: {storage: 32Gi}\n", "          requests: {storage: {{ .Values.storage.size }}}\n"),
        (
            "        accessModes: [ReadWriteOnce]\n",
            "        accessModes: [ReadWriteOnce]\n{{- with .Values.storage.className }}\n        storageClassName: "
            "{{ . }}\n{{- end }}\n",
        ),
        (
            "            - {name: tmp, mountPath: /tmp}\n",
            "            - {name: tmp, mountPath: /tmp}\n{{- if .Values.tls.secretName }}\n"
            "            - {name: tls, mountPath: /etc/raftkv/tls, readOnly: true}\n{{- end }}\n",
        ),
        (
            "          emptyDir: {}\n",
            "          emptyDir: {}\n{{- with .Values.tls.secretName }}\n        - name: tls\n"
            "          secret: {secretName: {{ . }}, defaultMode: 0440}\n{{- end }}\n",
        ),
    ).replace("port: client}\n            periodSeconds", f"port: client{SCHEME}}}\n            periodSeconds")


def part(path: str, value: str, *pairs: tuple[str, str]) -> str:
    text = replaced((MANIFESTS / path).read_text(), *pairs)
    return f"{{{{- if .Values.{value} }}}}\n{text}{{{{- end }}}}\n"


def templates() -> dict[str, str]:
    """The files by name."""
    endpoint = "    - port: client\n"
    address = '- {name: RAFTKV_ENDPOINTS, value: "raftkv:2379"}\n'
    https = (
        "{{- if $.Values.tls.secretName }}\n      scheme: https\n      tlsConfig: {insecureSkipVerify: "
        "true}\n{{- end }}\n"
    )
    return {
        "members.yaml": members(),
        "monitoring.yaml": part("monitoring/servicemonitor.yaml", "monitoring", (endpoint, endpoint + https)),
        "backup.yaml": part(
            "backup/cronjob.yaml",
            "backup.enabled",
            IMAGE,
            (address, address.replace("raftkv:2379", "raftkv.{{ .Release.Namespace }}.svc:2379") + BACKUP_SETTINGS),
            (
                "                - {name: tmp, mountPath: /tmp}\n",
                "                - {name: tmp, mountPath: /tmp}\n{{- if .Values.tls.secretName }}\n"
                "                - {name: tls, mountPath: /etc/raftkv/tls, readOnly: true}\n{{- end }}\n",
            ),
            (
                "              emptyDir: {}\n",
                "              emptyDir: {}\n{{- with .Values.tls.secretName }}\n            - name: tls\n"
                "              secret: {secretName: {{ . }}, defaultMode: 0440}\n{{- end }}\n",
            ),
            ("requests: {storage: 100Gi}", "requests: {storage: {{ .Values.backup.size }}}"),
            ("--keep, 7d]", "--keep, {{ .Values.backup.keep }}]"),
        ),
    }


if __name__ == "__main__":
    for name, text in templates().items():
        (TEMPLATES / name).write_text(text)
