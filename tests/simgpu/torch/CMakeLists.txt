# The PyTorch device "simgpu". It lands in this build's Python folder, where `import torch` finds it by an entry point.
execute_process(OUTPUT_VARIABLE torch_dir RESULT_VARIABLE failed OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET
  COMMAND ${TERSUM_TORCH_PYTHON} -c "import importlib.util as u; print(u.find_spec('torch').submodule_search_locations[0])")
if(failed)
  message(FATAL_ERROR "The tests on the simulated GPU need PyTorch, and ${TERSUM_TORCH_PYTHON} has none: "
    "run scripts/test.sh simgpu, or set TERSUM_TORCH_PYTHON.")
endif()

set(python_dir ${PROJECT_BINARY_DIR}/python)
file(GLOB sources CONFIGURE_DEPENDS *.cpp)
add_library(simgpu_torch MODULE ${sources})
target_include_directories(simgpu_torch SYSTEM PRIVATE ${torch_dir}/include)
target_compile_options(simgpu_torch PRIVATE -Wno-sign-conversion)
target_link_libraries(simgpu_torch PRIVATE simgpu tersum_options ${torch_dir}/lib/libtorch_cpu.so ${torch_dir}/lib/libc10.so)
set_target_properties(simgpu_torch PROPERTIES LIBRARY_OUTPUT_DIRECTORY ${python_dir}/simgpu_torch)

file(MAKE_DIRECTORY ${python_dir}/simgpu_torch)
file(CREATE_LINK ${CMAKE_CURRENT_SOURCE_DIR}/simgpu_torch.py ${python_dir}/simgpu_torch/__init__.py SYMBOLIC)
foreach(module simnccl.py deepspeed_accelerator.py)
  file(CREATE_LINK ${CMAKE_CURRENT_SOURCE_DIR}/${module} ${python_dir}/simgpu_torch/${module} SYMBOLIC)
endforeach()
file(WRITE ${python_dir}/simgpu_torch-0.dist-info/METADATA "Metadata-Version: 2.1\nName: simgpu_torch\nVersion: 0\n")
file(WRITE ${python_dir}/simgpu_torch-0.dist-info/entry_points.txt "[torch.backends]\nsimgpu = simgpu_torch:register\n"
  "[torch.distributed.backends]\nsimnccl = simgpu_torch.simnccl:register\n")
