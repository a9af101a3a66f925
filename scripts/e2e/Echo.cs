// A gRPC echo in Kestrel, and a client for it in HttpClient, with the frames that grpc-dotnet sends and without its packages.
// Usage: Echo serve PORT, or Echo call PORT SIZE...

using System.Buffers.Binary;
using System.Net;
using Microsoft.AspNetCore.Server.Kestrel.Core;

int port = int.Parse(args[1]);
if (args[0] == "serve")
{
    WebApplicationBuilder builder = WebApplication.CreateSlimBuilder();
    builder.Logging.SetMinimumLevel(LogLevel.Warning);
    builder.WebHost.ConfigureKestrel(it => it.Listen(IPAddress.Loopback, port, it => it.Protocols = HttpProtocols.Http2));
    WebApplication app = builder.Build();
    app.MapPost("/shop.Files/Echo", async (HttpContext context) =>
    {
        MemoryStream message = new();
        await context.Request.Body.CopyToAsync(message);
        context.Response.ContentType = "application/grpc";
        await context.Response.Body.WriteAsync(message.ToArray());
        context.Response.AppendTrailer("grpc-status", "0");
    });
    app.Run();
    return;
}
foreach (int size in args[2..].Select(int.Parse))
{
    byte[] message = new byte[5 + size];
    Random.Shared.NextBytes(message.AsSpan(5));
    BinaryPrimitives.WriteInt32BigEndian(message.AsSpan(1), size);
    // Each has a connection of its own.
    using HttpClient client = new(new SocketsHttpHandler { UseProxy = false });
    HttpRequestMessage request = new(HttpMethod.Post, $"http://127.0.0.1:{port}/shop.Files/Echo")
    {
        Version = HttpVersion.Version20,
        VersionPolicy = HttpVersionPolicy.RequestVersionExact,
        Content = new ByteArrayContent(message) { Headers = { { "content-type", "application/grpc" } } },
    };
    try
    {
        byte[] echo = await (await client.SendAsync(request)).Content.ReadAsByteArrayAsync();
        Console.WriteLine(echo.SequenceEqual(message) ? "intact" : $"{echo.Length} of {message.Length} bytes");
    }
    catch (HttpRequestException error)
    {
        Console.WriteLine(error.GetBaseException().Message);
    }
}
