# Installs meshd on the hosts of the inventory group "meshd", forms one cluster, and upgrades it one host at a time.
# A second run changes nothing. See docs/operation/fleet.md.
#
#   ansible-playbook -i inventory.ini ansible.yml -e meshd_package=/path/to/meshd_VERSION_amd64.deb
#
# Variables:
#   meshd_package             the Debian package, on the control machine (required)
#   meshd_options             a list of options for `meshctl init` and `join`, such as ["--bind", "eth1"]
#   meshd_networks            networks to create, each as a list of arguments for `meshctl network create`
#   meshd_operator_code_file  where on the control machine to save the operator code of a new cluster

- name: Install or upgrade meshd, one host at a time
  hosts: meshd
  become: true
  gather_facts: false
  serial: 1  # a host that fails stops the rollout
  tasks:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ meshd_package }}"
        dest: /var/cache/meshd.deb
        mode: "0644"
      register: package

    - name: Compare the package with the installed version
      ansible.builtin.shell: >-
        test "$(dpkg-query --show --showformat='${Version} ${db:Status-Status}' meshd)"
        = "$(dpkg-deb --field /var/cache/meshd.deb Version) installed"
      register: installed
      changed_when: false
      failed_when: false
      check_mode: false

    - name: Check whether the daemon runs
      ansible.builtin.command: systemctl is-active --quiet meshd.service
      register: running
      changed_when: false
      failed_when: false
      check_mode: false

    - name: Install the package, which restarts a running daemon without interrupting traffic
      ansible.builtin.command: apt-get install --yes --reinstall --allow-downgrades /var/cache/meshd.deb
      environment:
        DEBIAN_FRONTEND: noninteractive
      when: package.changed or installed.rc != 0
      register: installation

    - name: Wait until the restarted daemon is ready and its kernel state is complete
      ansible.builtin.command: meshctl -o json status
      when: installation.changed and running.rc == 0
      register: status
      until: status.rc == 0 and (status.stdout | from_json).ready and (status.stdout | from_json).kernel.in_sync
      retries: 30
      delay: 2
      changed_when: false

- name: Form the cluster
  hosts: meshd
  become: true
  gather_facts: false
  vars:
    members: "{{ keyrings.results | selectattr('stat.exists') | map(attribute='item') | list }}"
    first: "{{ (members + ansible_play_hosts) | first }}"
    joining: "{{ inventory_hostname not in members and inventory_hostname != first }}"
  tasks:
    # This asks the whole group, so that a run with --limit joins the existing cluster instead of starting another.
    - name: Find the hosts that are members already
      ansible.builtin.stat:
        path: /etc/meshd/keyring
        get_checksum: false
      delegate_to: "{{ item }}"
      loop: "{{ groups.meshd }}"
      run_once: true
      register: keyrings

    - name: Start a new cluster
      ansible.builtin.command:
        argv: "{{ ['meshctl', '-o', 'json', 'init'] + meshd_options | default([]) }}"
      when: not members and inventory_hostname == first
      register: founded
      no_log: true

    - name: Save the operator code, which expelling a host requires
      ansible.builtin.copy:
        content: "{{ (founded.stdout | from_json).operator_code }}\n"
        dest: "{{ meshd_operator_code_file | default('meshd-operator-code') }}"
        mode: "0600"
        backup: true
      when: founded.changed
      delegate_to: localhost
      become: false
      no_log: true

    - name: Make a single-use token for each new host
      ansible.builtin.command: meshctl -o json token --once --expires 10m
      delegate_to: "{{ first }}"
      when: joining | bool
      register: token
      no_log: true

    - name: Join the cluster
      ansible.builtin.command:
        argv: "{{ ['meshctl', 'join', '--token-file', '-'] + meshd_options | default([]) }}"
        stdin: "{{ (token.stdout | from_json).token }}"
      when: token.changed
      register: joined
      failed_when: false
      no_log: true

    - name: Report why a host could not join  # no_log hides errors too
      ansible.builtin.fail:
        msg: "{{ joined.stderr }}"
      when: joined.rc | default(0) != 0

    - name: Create the networks
      ansible.builtin.command:
        argv: "{{ ['meshctl', 'network', 'create'] + item }}"
      loop: "{{ meshd_networks | default([]) }}"
      delegate_to: "{{ first }}"
      run_once: true
      register: network
      changed_when: "'note:' not in network.stderr"
