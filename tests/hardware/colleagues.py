"""Colleagues work in one folder: on mounts, through Samba and in a browser. hosts.py says how to run it."""

import json
import os
import re
import shutil
import statistics
import subprocess
import time
from pathlib import Path

from hosts import KEYS, main, mount_loop, run, start, stop, tests_in, until, works
from people import GUIDES, NAS, PASSWORD, Laptop, add_user, console, guide, office, open_in_word, serve, set_up_samba, smb, smb_works, smbclient

OFFER = "/projects/offers/offer.txt"


def stored(path):
    return run(f"minfs cat {path}")


def test_three_people_edit_undo_and_lose_a_laptop():
    with office():
        anna = Laptop("anna")
        for name in ("carl", "dora", "emil", "Eva.Ott@example.com", "Eva.Ott@example.org"):
            add_user(name)
        run("minfs mkdir /private")
        eva = re.search(r"Eva.Ott@example.com signs in to the drive as (\S+)", set_up_samba())[1]
        anna("umask 077; mkdir projects/offers; echo anna >projects/offers/offer.txt; sync projects")
        written = time.time()

        with console(*run("minfs user key dora").split()) as page:
            page.get_by_label("Filter by name").fill("OFF*.txt")
            page.get_by_label("Search subfolders").check()
            page.get_by_role("link", name="offer.txt", exact=True).click()
            assert "Created · anna" in page.locator(".versions").inner_text()
            page.goto("/files?path=/projects/offers")
            page.locator("#pick-files").set_input_files({"name": "prices.txt", "mimeType": "text/plain", "buffer": b"dora's prices\n"})
            page.get_by_role("link", name="prices.txt", exact=True).wait_for()
            page.get_by_label("Sort").select_option(label="Largest first")
            until("it is sorted", lambda: page.locator("td.name").all_inner_texts() == ["prices.txt", "offer.txt"])
        anna("echo anna >>projects/offers/prices.txt")

        Path("spoilt").write_text("spoilt\n")
        assert "private" not in smb("carl", "ls") and not smb_works("carl", "put spoilt private/x")
        with open_in_word("emil", r"projects\offers\offer.txt"):
            assert "SHARING_VIOLATION" in run([*smbclient("carl"), "-c", f"put spoilt {OFFER}"], None)
        run("setpriv --reuid carl --regid carl --init-groups ls /run/minfs-samba/carl", 2)

        # Windows is offered whole minutes.
        until("a minute has begun", lambda: time.time() // 60 > written // 60, 90)
        smb("carl", "cd projects/offers; put spoilt ~new.tmp; rename offer.txt ~old.tmp; rename ~new.tmp offer.txt; rm ~old.tmp; setmode offer.txt +a")
        assert anna("cat projects/offers/offer.txt") == "spoilt\n"
        assert re.search("new +7 bytes +carl", anna(f"minfs log {OFFER}"))
        moment = time.strftime("@GMT-%Y.%m.%d-%H.%M.00", time.gmtime(written + 60))
        assert moment in run([*smbclient("carl"), "-c", f"allinfo {OFFER}"], None)
        smb("carl", f"get {moment}{OFFER} previous")
        assert Path("previous").read_text() == "anna\n"
        anna(f"minfs restore {OFFER}")
        assert stored(OFFER) == "anna\n"
        anna("chmod 444 projects/offers/offer.txt")
        smb(eva, f"put spoilt {OFFER.upper()}")
        assert json.loads(run(f"minfs --json log {OFFER}"))["versions"][-1]["author"] == "Eva.Ott@example.com"
        anna(f"minfs restore {OFFER}")
        assert stored(OFFER) == "anna\n"

        anna(r"mkdir projects/old; cd projects/old; for name in a $(printf 'b\344') c; do echo anna >$name; done; ln -s b* d; sync .")
        Path("old").mkdir()
        smb("carl", "cd projects/old; lcd old; prompt; mget *")
        assert {it.name: it.read_text() for it in Path("old").iterdir()} == dict.fromkeys(["a", "b\uefe4", "c"], "anna\n")
        anna("rm projects/old/b*")
        assert not smb_works("carl", "get projects/old/b\uefe4 gone")
        smb("carl", "deltree projects/old")
        assert not works("minfs stat /projects/old")

        run("smbpasswd -x emil")
        assert "  smbpasswd" not in set_up_samba() and smb_works("emil", f"get {OFFER} got")
        run("minfs user delete carl")
        assert not smb_works("carl", f"get {OFFER} stolen")
        add_user("carl")
        run("minfs samba")
        assert "smbpasswd -x carl" in set_up_samba() and smb_works("emil", f"get {OFFER} got")
        assert not smb_works("carl", f"get {OFFER} stolen")

        keys = {key["label"]: key for key in json.loads(run("minfs --json user keys anna"))["keys"]}
        assert set(keys) == {"laptop", "Samba"} and keys["laptop"]["last_used"]
        with console(*KEYS.values()) as page:
            page.goto("/cluster")
            assert "this server" in page.locator("#certificates").inner_text()
            page.goto("/users?user=anna")
            row = page.locator("tr:has([value=laptop])")
            assert "no use recorded" not in row.inner_text()
            row.get_by_role("button", name="Delete the key").click()
            row.wait_for(state="detached")
        anna("cat projects/offers/offer.txt", 1)


def test_the_drive_is_safe_with_debians_settings():
    with office():
        shutil.copy("/usr/share/samba/smb.conf", "/etc/samba/smb.conf")
        add_user("carl")
        set_up_samba()
        for path in ("contracts/lease", "scratch/note", "scratch/._notes", "scratch/._note"):
            run(f"minfs put -p - /projects/{path}", input=b"signed")

        smb("carl", "ls")
        assert "ACCESS_DENIED" in run([*smbclient("carl"), "--max-protocol=SMB2_10", "-c", "ls"], 1)

        assert "carl" in run(f"rpcclient {NAS} -U carl%{PASSWORD} -c enumdomusers")
        for stranger in ("%", "stranger%guess"):
            for command in (f"rpcclient {NAS} -c enumdomusers", f"smbclient -L {NAS}"):
                said = run(f"{command} -U {stranger}", None)
                assert "NT_STATUS" in said and "carl" not in said and "MinFS" not in said, said

        assert {"._notes", "._note"} <= set(smb("carl", "ls projects/scratch/*").split())
        smb("carl", "cd projects/scratch; get note; get ._note; get ._notes; put note ._new; rm ._note")
        assert Path("._notes").read_text() == Path("._note").read_text() == stored("/projects/scratch/._new") == "signed"

        links = {"folder": "../contracts", "file": "../contracts/lease", "outside": "/etc/passwd", "dangling": "gone", "a:b": "note"}
        for name, target in links.items():
            run(f"minfs ln -s {target} /projects/scratch/{name}")
        for command in ("rm folder/lease", "deltree folder", "rm file", "rename folder/lease moved"):
            run([*smbclient("carl"), "-c", f"cd projects/scratch; {command}"], None)
        smb("carl", "deltree projects/scratch")
        assert run("minfs ls /projects").split() == ["contracts"] and stored("/projects/contracts/lease") == "signed"


def test_every_file_is_hers_and_other_accounts_stay_out():
    with office():
        anna, bert = Laptop("anna"), Laptop("bert")
        commit = "git -c user.name=a -c user.email=a@example.com commit -qam text"
        anna(f"umask 077; git init -q projects/code; cd projects/code; echo one >text; git add text; {commit}")
        bert(f"cd projects/code; echo two >>text; chown bert:bert text; chmod 640 text; {commit}; git fsck")
        assert anna("stat -c %U:%a projects/code/text") == "anna:640\n"
        assert '"uid":1000' in run("minfs --json stat /projects/code/text")
        bert("cat ../anna/projects/code/text", 1)
        # Without a snapshot, the history would leave out the files that this mount has created seconds ago.
        run("minfs snapshot create kept")
        for mistake, path in [("rm projects/code/text", "code/text"), ("minfs rm -r /projects/code", "code"), ("rm -rf projects/code", "code")]:
            assert bert(f"{mistake}; minfs -q restore /projects/{path}; cd projects/code; git fsck; git status --short") == ""
        assert stored("/projects/code/text") == "one\ntwo\n"

        Path("/etc/fstab").write_text(re.search("minfs:/ .*", anna.advice)[0] + "\n")
        run(f"{anna.as_root} mount -a")
        anna("echo three >>/mnt/minfs/projects/code/text; chmod 777 /mnt/minfs || true")
        assert "Permission denied" in bert("cat /mnt/minfs/projects/code/text", 1)

        for command in ["mkdir /projects/small", "quota --bytes 5 /projects/small"]:
            run(f"minfs {command}")
        anna("echo full >projects/small/text")
        assert "quota" in bert("echo more >projects/small/more", 1)
        bert("echo same >projects/small/text")
        run("minfs user delete bert")
        until("the deleted user is refused", lambda: not works(bert.words("ls projects/.past")))
        assert "Permission denied" not in bert("ls -l ~; df projects; fusermount3 -u projects")


def test_the_unit_of_a_mount_admits_only_root():
    with office():
        run("minfs put - /projects/private", input=b"salaries")
        unit = (GUIDES.parents[1] / "ops/minfs-mount@.service").read_text()
        variables = " ".join(re.findall("^Environment=(.*)", unit, re.M))
        command = re.search("^ExecStart=/usr/bin/(.*)", unit, re.M)[1].replace("%f", "/mnt")
        start("mount", ["sh", "-c", f"export {variables} MINFS_SERVER=localhost:9090; exec {command}"])
        until("root reads the file", lambda: works("grep salaries /mnt/projects/private"))
        assert "Permission denied" in run("setpriv --reuid nobody --regid nogroup --clear-groups cat /mnt/projects/private", 1)


def undo_works_after(anna, saves):
    for number, save in enumerate(saves):
        name = f"{number}.txt"
        anna(f"echo spoilt >spoilt; cd projects; echo older >{name}; echo good >{name}; F={name}; {save}")
        assert "spoilt" in stored(f"/projects/{name}"), save
        report = json.loads(anna(f"minfs --json restore /projects/{name} 2>/dev/null"))
        assert "good" in anna(f"cat projects/{name}"), (save, anna(f"minfs log /projects/{name}"))
        anna(report["reverse"])
        assert "spoilt" in anna(f"cat projects/{name}"), (save, anna(f"minfs log /projects/{name}"))


def test_undo_brings_back_the_previous_content():
    with office():
        anna = Laptop("anna")
        saves = [
            "cp ../spoilt $F; chmod 600 $F; touch $F",
            "cp ../spoilt new; mv $F old; mv new $F; rm old; chmod 600 $F",
            "mv $F old; touch $F; sync $F; cat ../spoilt >>$F",
            ": >$F; sync $F; cat ../spoilt >>$F",
            # The pauses are those of a person who saves a document that stays open.
            "echo zero >$F; /usr/bin/python3 -c \"import os, time; f = os.open('$F', 2)\nfor text in b'first', b'good ', b'spoilt': time.sleep(2); os.pwrite(f, text, 0); os.fsync(f)\"",
            "rsync -a ../spoilt $F",
            "rsync -a --inplace ../spoilt $F",
            "sed -i s/good/spoilt/ $F",
        ]
        undo_works_after(anna, saves)
        # A sync and a pause end a save. So each of these is two saves, and a second restore goes further back.
        for save in [
            "(echo spoilt; sleep 2; echo more) | dd of=$F bs=7 oflag=sync",
            "(printf spo; sleep 2; echo ilt) | dd of=$F bs=4 oflag=sync conv=notrunc",
        ]:
            anna(f"cd projects; echo good >twice; F=twice; {save}")
            assert "good" in anna("minfs -q restore /projects/twice; minfs -q restore /projects/twice; cat projects/twice"), save
        assert "Stale" in anna("exec 3<>projects/0.txt; ln projects/0.txt projects/ln; rm projects/ln; minfs -q restore /projects/0.txt; echo lost | dd conv=fsync >&3", 1)
        anna("exec 3<>projects/scratch; ln projects/scratch projects/ln; rm projects/ln projects/scratch; echo unnamed | dd conv=fsync >&3")
        anna("mkdir projects/held; echo back | minfs -q put - /projects/held/f")
        assert anna("cd projects/held; rm -r ../held; minfs -q restore /projects/held; ls ~/projects/held; cat ~/projects/held/f") == "f\nback\n"
        assert "content is unchanged" in anna("echo only | minfs -q put - /projects/only; chmod 600 projects/only; minfs restore /projects/only")
        assert "former path" in anna("mv projects/only projects/renamed; minfs log /projects/renamed")
        assert "--in-place" in anna("minfs restore /projects", 4)


def test_a_laptop_leaves_and_returns():
    with office():
        anna, bert = Laptop("anna"), Laptop("bert")
        fast_clock = "LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1); export LD_PRELOAD FAKETIME=+300 FAKETIME_DONT_FAKE_MONOTONIC=1"
        anna(f"fusermount3 -u projects; {fast_clock}; minfs mount --daemon -o personal /projects projects")
        script = "for n in $(seq 30); do echo $n >projects/$n; done; exec 3>projects/open 4>projects/2 5<>projects/3 6<>projects/4 7<>projects/5 8<>projects/6; flock -s projects/3 true; echo begun; read; "
        script += "exec /usr/bin/python3 -c 'import os; text = os.read(0, 99); [os.write(f, text) for f in range(3, 9)]; "
        script += "os.read(0, 1); os.open(\"projects/3\", 2); os.ftruncate(5, len(text))'"
        writer = subprocess.Popen(anna.words(script), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        writer.stdout.readline()
        anna.is_in_the_office(False)
        writer.stdin.write(b"\nwritten at home")
        writer.stdin.flush()
        anna("timeout 5 df ~/projects")
        assert len(run("minfs ls /projects").split()) == 31
        run("minfs put - /projects/2", input=b"a colleague's newer save")
        bert("echo saved and renamed 1<>projects/6; mv projects/6 projects/moved")
        bert("echo saved in place by a colleague 1<>projects/3; mv projects/4 projects/renamed; touch projects/5; sync projects")
        assert "Host is down" in anna("timeout 30 ls projects/.past", 2)
        listed = anna("timeout 3 ls -l ~; timeout 3 df ~/projects")
        assert "drwx------" in listed and "minfs:/projects" in listed and "ls:" not in listed, listed
        assert "Host is down" in anna("timeout 3 rm projects/1", 1)

        Path("/etc/fstab").write_text(re.search("minfs:/ .*", anna.advice)[0] + "\n")
        run(f"{anna.as_root} mount -a")
        assert "Host is down" in anna("timeout 3 ls -l /mnt; timeout 3 ls /mnt/minfs", 2)

        anna.is_in_the_office(True)
        anna("timeout 60 sh -c 'until ls projects/.past; do :; done'; mkdir projects/first-change")
        until("the mount has stored all", lambda: works(anna.words("sync projects")))
        said = writer.communicate()[1]
        assert b"Stale file handle" in said, said
        until("the other mount serves", lambda: works(anna.words("ls /mnt/minfs")))
        assert anna("cd /mnt/minfs/projects; cat 1 30 open") == "1\n30\nwritten at home"
        assert stored("/projects/2") == "a colleague's newer save"
        assert stored("/projects/3") == "saved in place by a colleague\n"
        assert stored("/projects/moved") == "saved and renamed\n"
        assert stored("/projects/renamed") == stored("/projects/5") == "written at home"
        anna("echo saved anew | dd of=projects/3 conv=fsync")

        anna.is_in_the_office(False)
        anna("mkdir later; minfs mount --daemon -o personal,bg /projects later")
        run("minfs user delete anna")
        anna.is_in_the_office(True)
        until("the mount names the refusal", lambda: "Permission denied" in anna("ls later", 2))


def test_the_ca_bundle_outlasts_a_public_certificate():
    with office() as server:
        new = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
        run(f"{new} -subj /CN=public -keyout public.key -out /etc/ssl/certs/ca-certificates.crt")
        run(f"{new} -subj /CN=nas -CA /etc/ssl/certs/ca-certificates.crt -CAkey public.key -addext subjectAltName=DNS:{NAS} -keyout nas.key -out nas.pem")
        anna = Laptop("anna")
        exports = [re.search("export AWS.*", anna.advice)[0], guide("network.md", "laptop", "AWS_CA_BUNDLE")]
        ask = "; ".join(f'{export}; curl -sSv --capath /none --cacert "$AWS_CA_BUNDLE" $AWS_ENDPOINT_URL' for export in exports)
        assert "issuer: CN=MinFS server CA" in anna(ask)
        stop(server)
        serve("--https-cert nas.pem --https-key nas.key")
        assert "issuer: CN=public" in anna(ask)


SAVE_IN_LIBREOFFICE = """
import os, pathlib, subprocess, sys, time, uno
office = subprocess.Popen(["soffice", "--headless", "--accept=socket,host=127.0.0.1,port=2002;urp;"])
while office.poll() is None and ":07D2 00000000" not in pathlib.Path("/proc/net/tcp").read_text():
    time.sleep(0.1)
resolver = uno.getComponentContext().ServiceManager.createInstance("com.sun.star.bridge.UnoUrlResolver")
context = resolver.resolve("uno:socket,host=127.0.0.1,port=2002;urp;StarOffice.ComponentContext")
desktop = context.ServiceManager.createInstanceWithContext("com.sun.star.frame.Desktop", context)
document = desktop.loadComponentFromURL("file://" + os.path.abspath(sys.argv[1]), "_blank", 0, ())
document.Text.setString("spoilt")
document.store()
document.close(True)
desktop.terminate()
office.wait()
"""


def test_undo_works_after_real_editors():
    with office():
        anna = Laptop("anna")
        (anna.home / "save.py").write_text(SAVE_IN_LIBREOFFICE)
        vim = "vim.tiny -u NONE -es -c 'set nocompatible writebackup backupskip= backupcopy={}' -c s/good/spoilt/ -c wq $F"
        libreoffice = "/usr/bin/python3 ~/save.py"
        undo_works_after(anna, [vim.format("yes"), vim.format("no"), f"{libreoffice} $F"])
        for kind in ("odt", "docx"):
            anna(f"echo good >a.txt; soffice --headless --convert-to {kind} a.txt; cp a.{kind} projects; {libreoffice} projects/a.{kind}")
            anna(f"cmp a.{kind} projects/a.{kind}", 1)
            anna(f"minfs restore /projects/a.{kind}; cmp a.{kind} projects/a.{kind}")


def share_beside_ext4():
    """Gives carl the share of MinFS, and the share "ext4" with the same settings."""
    add_user("carl")
    run("minfs user grant carl write /")
    set_up_samba()
    os.mkdir("ext4")
    mount_loop("ext4", "2G")
    run("chown carl ext4")
    settings = re.sub("(path|fileid:mntdir allow) = .*", rf"\1 = {os.getcwd()}/ext4", Path("/etc/samba/minfs.conf").read_text())
    with open("/etc/samba/smb.conf", "a") as file:
        file.write(settings.replace("[minfs]", "[ext4]") + "force create mode = 0700\n")


SUITES = "connect create read rw dir getinfo setinfo lock rename sharemode streams delete-on-close-perms timestamps compound fileid"


def test_smbtorture_passes_what_it_passes_on_ext4():
    with office():
        share_beside_ext4()
        worse = []
        for suite in SUITES.split():
            results = {}
            for share in ("ext4", "minfs"):
                said = run(f"smbtorture //{NAS}/{share} -U carl%{PASSWORD} smb2.{suite}", None)
                results[share] = {name: result for result, name in re.findall(r"^(success|failure|error|skip): (\S+)", said, re.M)}
            assert results["ext4"], said
            passed = {share: {name for name, result in found.items() if result == "success"} for share, found in results.items()}
            print(f"{suite}: of {len(results['ext4'])} tests, {len(passed['ext4'])} pass on ext4, and {len(passed['minfs'])} on MinFS")
            worse += [f"{suite}.{name}" for name in passed["ext4"] - passed["minfs"]]
        assert not worse, worse


def test_on_one_cpu_a_large_folder_is_listed_within_three_times_of_ext4():
    # On several CPUs, this would mostly time how fast the machine wakes an idle CPU for each of 20,000 FUSE calls.
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    with office():
        share_beside_ext4()
        for top in ("ext4", "/run/minfs-samba/carl"):
            run(["sh", "-c", f"mkdir {top}/many && cd {top}/many && seq -f 'Document %05g.docx' 10000 | xargs -d '\\n' touch && sync ."])
        times = {"ext4": [], "minfs": []}
        for share in [*times] * 7:
            began = time.monotonic()
            assert run([*smbclient("carl", share), "-c", "ls many/*"]).count(".docx") == 10000
            times[share].append(round(time.monotonic() - began, 2))
        print(times)
        assert statistics.median(times["minfs"]) <= 3 * statistics.median(times["ext4"])


if __name__ == "__main__":
    main(tests_in(globals()), 2)
