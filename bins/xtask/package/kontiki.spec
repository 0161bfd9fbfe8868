# pack.sh defines the version and the file tree. Post-processing is disabled, because it would invalidate the signature.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: kontiki
Version: %{kontiki_version}
Release: 1
Summary: Kubernetes-compatible cluster in one binary
License: Apache-2.0
Requires: nftables, iproute
# For volume backups. RHEL has it only in EPEL.
Recommends: restic
Recommends: ca-certificates

%description
Control plane, node agent and a replicated key-value store that can also
replace etcd. No service starts until you run "kontiki install". kubectl is
not included: see https://kubernetes.io/docs/tasks/tools/.

%install
mkdir -p %{buildroot}
cp -r %{kontiki_tree} %{buildroot}/usr
sed -i 's|/usr/local/bin/|/usr/bin/|' %{buildroot}/usr/lib/systemd/system/*.service

%post
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    systemctl try-restart kontiki-store || :
fi
if [ -e /etc/kontiki/config.yaml ]; then
    echo "kontiki.service still runs the previous binary. To upgrade the cluster, run on a server: kontiki upgrade /usr/bin/kontiki"
else
    echo "To create a cluster on this machine: sudo kontiki install"
    echo "kubectl is not included: https://kubernetes.io/docs/tasks/tools/"
fi

%preun
if [ "$1" = 0 ]; then
    systemctl --quiet disable --now kontiki-store || :
    [ ! -e /etc/kontiki/config.yaml ] || echo "kontiki.service is still installed. To remove it: /usr/local/bin/kontiki uninstall"
fi

%files
/usr/bin/*
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
%doc /usr/share/doc/kontiki
