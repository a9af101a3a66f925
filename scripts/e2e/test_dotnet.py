""".NET's HttpClient and Kestrel, with their default settings."""

import os
import shutil
from pathlib import Path

import pytest

from harness import servers
from harness.process import free_ports, run

pytestmark = pytest.mark.heavy

PROJECT = """<Project Sdk="Microsoft.NET.Sdk.Web"><PropertyGroup>
  <TargetFramework>net$(BundledNETCoreAppTargetFrameworkVersion)</TargetFramework>
  <ImplicitUsings>enable</ImplicitUsings><UseAppHost>false</UseAppHost><NuGetAudit>false</NuGetAudit>
</PropertyGroup></Project>"""
SIZES = ["600000", "1000000", "2000000", "3000000"] * 3


def build_echo():
    os.environ["PATH"] += f":{servers.TOOLS}/conda-dotnet-sdk/lib/dotnet"
    servers.install_from_conda("dotnet-sdk", "dotnet", "dotnet-aspnetcore", "dotnet-runtime")
    os.environ.update(DOTNET_CLI_HOME=os.getcwd(), DOTNET_CLI_TELEMETRY_OPTOUT="1", DOTNET_NOLOGO="1")
    os.environ.update(DOTNET_SYSTEM_GLOBALIZATION_INVARIANT="1", DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE="1")
    Path("echo").mkdir()
    Path("echo/Echo.csproj").write_text(PROJECT)
    shutil.copy(Path(__file__).with_name("Echo.cs"), "echo")
    run("dotnet", "build", "echo", "--source", "echo", "--disable-build-servers", "--output", "echo/out")
    return ["dotnet", "echo/out/Echo.dll"]


def test_large_messages_arrive_on_new_connections(pair):
    echo = build_echo()
    port = free_ports(1)[0]
    pair.cluster.run("kestrel", [*echo, "serve", str(port)]).await_port(port)
    listener = pair.offer("shop.Files", port, "grpc")
    for target in port, *[listener] * 20:
        assert run(*echo, "call", str(target), *SIZES).splitlines() == ["intact"] * len(SIZES)
